data=$(realpath ../mariadb)
exec mariadbd --no-defaults --user=mysql --datadir="$data" --socket="$data/socket" \
    --bind-address=127.0.0.1 --port=8005 --skip-name-resolve
