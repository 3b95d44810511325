# Serves a table with four rows. The arguments are further options of the server.
data=$(realpath ../mariadb)
exec mariadbd --no-defaults --user=mysql --datadir="$data" --socket="$data/socket" \
    --bind-address=127.0.0.1 --port=8003 --skip-name-resolve --skip-grant-tables \
    --init-file="$PWD/stock.sql" "$@"
