FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends gunicorn python3-flask python3-psycopg2 python3-redis \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /app
COPY jobs.py .
ARG RELEASE
ENV RELEASE=$RELEASE PYTHONUNBUFFERED=1
USER www-data
