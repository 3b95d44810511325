install -d -o mysql ../mariadb
mariadb-install-db --no-defaults --user=mysql --datadir="$(realpath ../mariadb)" --skip-test-db
