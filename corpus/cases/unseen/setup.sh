python3 -m venv ../venv
../venv/bin/pip install python-docx==1.1.0 pypdf==3.15.3 'flask~=3.1' 'gunicorn~=27.0' \
    'fastapi~=0.168.5' 'uvicorn~=0.58.0' 'psycopg[binary,pool]~=3.3' redis
npm install --prefix .. --ignore-scripts yaml@2.7.1 diff@5.1.0 express pg
../venv/bin/python make_inputs.py

go build -o ../bin/forum forum.go
ln -s "$(ls -v /usr/sbin/php-fpm* | tail -n 1)" ../bin/php-fpm

mkdir ../jars
ln -s /usr/share/tomcat10/lib/*.jar /usr/share/tomcat10/bin/tomcat-juli.jar ../jars
javac -cp '../jars/*' -d ../classes Grocer.java

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
sh postgres.sh sql postgres <helpdesk.sql

data=$(realpath ../mariadb)
mariadb-install-db --no-defaults --user=mysql --datadir="$data" --auth-root-authentication-method=normal
mariadbd --no-defaults --user=mysql --datadir="$data" --bootstrap <backoffice.sql
