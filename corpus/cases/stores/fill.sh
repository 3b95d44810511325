# Fills a store in the directory of its name: fill.sh STORE SECONDS_TO_SETTLE SERVER...
store=$1
seconds=$2
shift 2
trap 'kill $servers; wait' EXIT
servers=""
for server in "$@"; do
    sh -c "exec $server" &
    servers="$servers $!"
done
timeout 60 sh -c 'until ss -Hltn sport = :8000 | grep -q .; do sleep 0.1; done'
../venv/bin/python clients.py "fill_$store"
sleep "$seconds"
