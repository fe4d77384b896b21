# PHP-FPM with a page that reads its rows from PostgreSQL. Its answers begin with the version of the image.
FROM debian
RUN apt-get update && apt-get install -y --no-install-recommends php-fpm php-pgsql && apt-get clean && rm -rf /var/lib/apt/lists/* \
    && sed -i 's/^listen = .*/listen = 9000/' /etc/php/*/fpm/pool.d/www.conf && ln -s /usr/sbin/php-fpm[0-9]* /usr/local/bin/fpm
COPY index.php /site/
ARG VERSION=1
RUN mkdir -p /run/php && chown -R www-data /site && printf %s "$VERSION" >/version
STOPSIGNAL SIGQUIT
# The change of the owner copies the file to the root layer, where it would hide that of a newer image.
CMD ["sh", "-c", "chown www-data /version && exec fpm -F"]
