FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends php-fpm php-mysql \
    && rm -rf /var/lib/apt/lists/*
RUN ln -s /usr/sbin/php-fpm?.* /usr/local/sbin/php-fpm
COPY php-fpm.conf /etc/php-fpm.conf
COPY index.php /usr/src/site/
COPY entrypoint.sh /usr/local/bin/
STOPSIGNAL SIGQUIT
ENTRYPOINT ["entrypoint.sh"]
CMD ["php-fpm", "--nodaemonize", "--force-stderr", "--fpm-config", "/etc/php-fpm.conf"]
