python3 -m venv ../venv
../venv/bin/pip install 'django~=5.2' 'gunicorn~=27.0' 'psycopg[binary]~=3.3' requests aiohttp

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
for database in courses orders; do
    echo "create database $database" | sh postgres.sh sql postgres
    sh postgres.sh sql $database <$database.sql
done
