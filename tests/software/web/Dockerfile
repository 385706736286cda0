FROM base:1

# DokuWiki, on Apache and PHP-FPM. It reads X-Forwarded-Proto, and its default `trustedproxy` covers private addresses.
RUN a2enmod proxy_fcgi && a2enconf php8.2-fpm && sed -i 's/Allow from .*/Allow from all/' /etc/dokuwiki/apache.conf \
    && php -r 'echo "ada:", password_hash("secret", PASSWORD_BCRYPT), ":Ada:ada@example.com:admin,user\n";' >/etc/dokuwiki/users.auth.php

# Django's admin site, with the settings of its deployment checklist, and the proxy header and redirect of its security guide.
COPY settings.py /tmp/
RUN cd /srv && django-admin startproject office . && cat /tmp/settings.py >>office/settings.py \
    && python3 manage.py migrate && python3 manage.py collectstatic --no-input \
    && DJANGO_SUPERUSER_PASSWORD=secret python3 manage.py createsuperuser --no-input --username ada --email ada@example.com
