python3 -m venv ../venv
../venv/bin/pip install grpcio "$CHECKOUT"
# Debian 12 has no Consul, and no micromamba.
PATH=$PATH:/usr/local/bin micromamba create --yes --prefix "$(realpath ../conda)" \
    --override-channels --channel conda-forge consul=1.7.3
ln -s ../conda/bin/consul ../bin/consul
