python3 -m venv ../venv
../venv/bin/pip install 'django~=5.2' 'gunicorn~=27.0' 'psycopg[binary]~=3.3' \
    'fastapi~=0.168.5' 'uvicorn[standard]~=0.58.0' requests grpcio
npm install --prefix .. --ignore-scripts express

mkdir ../jars
ln -s /usr/share/tomcat10/lib/*.jar /usr/share/tomcat10/bin/tomcat-juli.jar ../jars
for library in HikariCP slf4j-api postgresql; do
    ln -s /usr/share/java/$library.jar ../jars
done
javac -cp '../jars/*' -d ../classes Invoices.java

openssl req -x509 -newkey rsa:2048 -noenc -days 3650 -subj /CN=shop \
    -addext subjectAltName=IP:127.0.0.1 -keyout ../key.pem -out ../cert.pem

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
install -o postgres -m 600 ../key.pem ../postgres/server.key
install -o postgres ../cert.pem ../postgres/server.crt
echo 'host all all 127.0.0.1/32 scram-sha-256' >../postgres/pg_hba.conf
cat >>../postgres/postgresql.conf <<END
ssl = on
max_parallel_workers_per_gather = 0
synchronous_commit = off
END
sh postgres.sh sql postgres <shop.sql
