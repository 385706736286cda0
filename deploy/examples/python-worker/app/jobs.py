"""The web application, the worker (`jobs.py work`) and the migration (`jobs.py migrate`)."""

import contextlib
import os
import sys

import flask
import psycopg2
import redis

RELEASE = int(os.environ["RELEASE"])

# Release N needs the first N migrations.
MIGRATIONS = [
    "CREATE TABLE jobs (id serial PRIMARY KEY, text text NOT NULL, result text)",
    "ALTER TABLE jobs ADD COLUMN created timestamptz NOT NULL DEFAULT now()",
]

app = flask.Flask(__name__)
queue = redis.Redis.from_url(os.environ["REDIS_URL"])


@contextlib.contextmanager
def transaction():
    with contextlib.closing(psycopg2.connect("")) as connection, connection, connection.cursor() as cursor:
        yield cursor


@app.get("/")
def status():
    with transaction() as db:
        db.execute("SELECT max(number) FROM migrations")
        (schema,) = db.fetchone()
        db.execute("SELECT result FROM jobs ORDER BY id")
        results = [result for (result,) in db]
    return {"release": RELEASE, "schema": schema, "results": results, "done": int(queue.get("done") or 0)}


@app.post("/jobs")
def submit():
    with transaction() as db:
        db.execute("INSERT INTO jobs (text) VALUES (%s) RETURNING id", [flask.request.form["text"]])
        (job,) = db.fetchone()
    queue.lpush("jobs", job)
    return {"id": job}, 202


def work():
    while True:
        # A job stays in `active` until it is done, so one that was interrupted runs again.
        job = queue.lindex("active", 0) or queue.brpoplpush("jobs", "active", timeout=1)
        if job:
            with transaction() as db:
                db.execute("UPDATE jobs SET result = upper(text) WHERE id = %s", [int(job)])
            queue.pipeline().lrem("active", 1, job).incr("done").execute()
            print(f"finished job {int(job)}")


def migrate():
    with transaction() as db:
        db.execute("CREATE TABLE IF NOT EXISTS migrations (number int PRIMARY KEY)")
        for number, statement in enumerate(MIGRATIONS[:RELEASE], start=1):
            db.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [number])
            if db.rowcount:
                db.execute(statement)
                print(f"applied migration {number}")


if __name__ == "__main__":
    {"work": work, "migrate": migrate}[sys.argv[1]]()
