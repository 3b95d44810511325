data=$(realpath ../mariadb)
exec mariadbd --no-defaults --user=mysql --datadir="$data" --socket="$data/socket" \
    --bind-address=127.0.0.1 --port=8003 --skip-name-resolve --innodb-buffer-pool-size=256M
