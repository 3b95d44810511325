python3 -m venv ../venv
../venv/bin/pip install 'datasette==0.65.1' 'pypiserver==2.3.2' 'waitress~=3.0' 'flask~=3.1' \
    'gunicorn~=27.0' 'fastapi~=0.168.5' 'uvicorn~=0.58.0' asyncpg redis
npm install --prefix .. --ignore-scripts express pg

export GO111MODULE=off GOPATH=/usr/share/gocode
go build -o ../bin/jobs jobs.go
go build -o ../bin/wallet wallet.go

mkdir ../jars
ln -s /usr/share/tomcat10/lib/*.jar /usr/share/tomcat10/bin/tomcat-juli.jar ../jars
for library in HikariCP slf4j-api postgresql; do
    ln -s /usr/share/java/$library.jar ../jars
done
javac -cp '../jars/*' -d ../classes Audit.java

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
echo 'host all all 127.0.0.1/32 scram-sha-256' >../postgres/pg_hba.conf
echo 'synchronous_commit = off' >>../postgres/postgresql.conf
sh postgres.sh sql postgres <office.sql

redis-server --port 0 --unixsocket redis.sock --dir .. --save '' &
timeout 30 sh -c 'until redis-cli -s ../redis.sock ping; do sleep 0.1; done'
redis-cli -s ../redis.sock --eval fill.lua
redis-cli -s ../redis.sock shutdown save
wait

python3 make_data.py
