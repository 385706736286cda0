FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends busybox \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /www
USER www-data
CMD ["busybox", "httpd", "-f", "-p", "8080"]
