"""The build contexts of the benchmarks. Each has the directory `late`, which one of its last steps copies."""

DIRS = ("early", "middle", "late")
FILES = 50

DOCKERFILE = """\
FROM bench-base
ENV A=1
RUN mkdir -p /srv/app && for i in $(seq 200); do echo $i > /srv/app/$i; done
WORKDIR /srv/app
COPY early/ early/
RUN cat early/* > all
RUN cp -a /bin /srv/copy
COPY middle/ middle/
RUN find / -xdev -name '*.so*' > libraries
COPY late/ late/
RUN cat late/* | md5sum > sum
CMD ["cat", "sum"]
"""

# An application whose sources are copied as a whole, so that a change of one line makes a new layer of all of them.
SOURCE_FILES = 2000
SOURCE_DOCKERFILE = """\
FROM bench-base
RUN cp -a /bin /dependencies
COPY . /app
RUN cat /app/late/* | md5sum > /sum
"""


def write_context(directory):
    (directory / "Dockerfile").write_text(DOCKERFILE)
    for name in DIRS:
        (directory / name).mkdir()
        for number in range(FILES):
            (directory / name / str(number)).write_text(f"{name} {number}\n" * 100)


def write_source_context(directory):
    (directory / "Dockerfile").write_text(SOURCE_DOCKERFILE)
    (directory / "late").mkdir()
    for number in range(SOURCE_FILES):
        path = directory / f"module{number // FILES}" / str(number)
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"line of source file {number}\n" * 100)


def change_late(context, text):
    (context / "late/changed").write_text(text)
