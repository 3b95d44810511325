javac -cp /usr/share/tomcat10/lib/servlet-api.jar -d ../webapps/ROOT/WEB-INF/classes Catalogue.java
ln -s "$(ls -v /usr/sbin/php-fpm* | tail -n 1)" ../bin/php-fpm

data=$(realpath ../mariadb)
mariadb-install-db --no-defaults --user=mysql --datadir="$data" --auth-root-authentication-method=normal
mariadbd --no-defaults --user=mysql --datadir="$data" --bootstrap <shop.sql
