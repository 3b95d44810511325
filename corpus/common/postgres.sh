# Manages the PostgreSQL cluster in ../postgres.
#
#   postgres.sh initdb OPTION...   creates it
#   postgres.sh sql DATABASE       runs the statements on standard input, one per line
#   postgres.sh serve              serves it on port 8003
set -eu
export PGDATA="$(realpath ../postgres)"
bin=$(ls -dv /usr/lib/postgresql/*/bin | tail -n 1)
as_postgres="setpriv --reuid postgres --regid postgres --clear-groups"
action=$1
shift
case $action in
initdb)
    install -d -o postgres "$PGDATA"
    exec $as_postgres "$bin/initdb" "$@"
    ;;
sql) exec $as_postgres "$bin/postgres" --single -c exit_on_error=on "$1" ;;
serve) exec $as_postgres "$bin/postgres" -h 127.0.0.1 -p 8003 -k "$PGDATA" ;;
esac
