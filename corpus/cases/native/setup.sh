for program in tariffs audit counters; do
    g++ -std=c++17 -O2 -g -pthread -o ../bin/$program $program.cpp -lfmt
done
# Debian's crates need no network.
cargo build --release --offline \
    --config 'source.crates-io.replace-with="debian"' \
    --config 'source.debian.directory="/usr/share/cargo/registry"'
cp target/release/readings target/release/quotes ../bin/
