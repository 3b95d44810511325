#!/bin/sh
# Installs the Debian packages that are needed to record the corpus. Replaying it needs none.
set -eu
# Without dbconfig-no-thanks, Redmine's installation needs a running database.
packages="
    apache2-bin apache2-utils checkstyle curl dbconfig-no-thanks default-jdk-headless
    docker-registry esbuild etcd-client etcd-server g++ git golang-github-gomodule-redigo-dev
    golang-github-mattn-go-sqlite3-dev golang-go haproxy imagemagick iproute2 libhikaricp-java
    libnginx-mod-http-echo libpostgresql-jdbc-java libsqlite3-dev make
    mariadb-server mediawiki mosquitto nats-server nftables nginx nodejs openssl pgbouncer php-apcu
    php-cli xz-utils
    php-fpm php-mysql php-twig postgresql procps prometheus puma python3-venv redis-server redmine
    redmine-pgsql ruby-sinatra sqlite3 tesseract-ocr tesseract-ocr-eng tomcat10-common varnish
    wordpress wordpress-theme-twentytwentythree zopfli
    cargo libasio-dev librust-serde-json-dev librust-tokio-dev libspdlog-dev nlohmann-json3-dev
    golang-golang-x-time-dev librocksdb-dev zlib1g-dev
"
# Some builds of nodejs include npm, and conflict with its package.
[ -x /usr/bin/npm ] || packages="$packages npm"

missing=""
for package in $packages; do
    status=$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null || true)
    [ "$status" = installed ] || missing="$missing $package"
done
[ -z "$missing" ] && exit 0

echo "Installing:$missing" >&2
apt-get update -qq
# shellcheck disable=SC2086 # a list of packages
DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends $missing >/dev/null
