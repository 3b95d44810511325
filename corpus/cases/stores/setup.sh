python3 -m venv ../venv
../venv/bin/pip install grpcio 'psycopg[binary]' rq==2.3.2 requests sqlalchemy jinja2
# Debian 12 has no Consul, and no micromamba.
PATH=$PATH:/usr/local/bin micromamba create --yes --prefix "$(realpath ../conda)" \
    --override-channels --channel conda-forge consul=1.7.3

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
echo 'create table orders as select n as id, md5(n::text) as customer from generate_series(1, 1000) n' |
    sh postgres.sh sql postgres

# In a network of its own, where the ports are free and nobody else can reach them.
fill() {
    unshare --net sh -c 'ip link set lo up && exec sh -eu fill.sh "$@"' sh "$@"
    mv "$1" ..
}
fill etcd 1 'sh etcd.sh 2' 'sh etcd.sh 1' 'sh etcd.sh 0'
fill nats 3 'sh nats.sh 2' 'sh nats.sh 1' 'sh nats.sh 0'
install -d -o mosquitto mosquitto
fill mosquitto 0 'mosquitto -c mosquitto.conf'
