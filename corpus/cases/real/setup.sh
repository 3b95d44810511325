# Packages
python3 -m venv ../venv
../venv/bin/pip install sphinx==7.4.7 pydata-sphinx-theme==0.15.4 'wagtail~=7.0.0' 'gunicorn~=27.0'
npm install --prefix .. --ignore-scripts eslint@8.57.1 eslint-plugin-import@2.29.1 json-server@0.17.4 \
    verdaccio@6.1.6
ln -s "$(ls -v /usr/sbin/php-fpm* | tail -n 1)" ../bin/php-fpm

# Inputs
python3 make_inputs.py
convert -seed 7 -size 750x500 plasma: -scale 800% ../scan.jpg

# Wagtail
mkdir ../wagtail
../venv/bin/wagtail start cms ../wagtail
cp wagtail_settings.py ../wagtail/cms/settings/dev.py
../venv/bin/python ../wagtail/manage.py migrate
../venv/bin/python ../wagtail/manage.py collectstatic --no-input
../venv/bin/python ../wagtail/manage.py shell <wagtail_pages.py

# MariaDB
mariadb-install-db --no-defaults --user=mysql --datadir="$(realpath ../mariadb)" --auth-root-authentication-method=normal
sh mariadb.sh &
trap "kill $!; wait" EXIT
until mariadb --no-defaults -h 127.0.0.1 -P 8003 -e 'create database wordpress'; do sleep 1; done

# WordPress and MediaWiki, as copies: Debian's are made for /etc and /var.
cp -rL /usr/share/wordpress ..
cp wp-config.php ../wordpress
php install_wordpress.php

mkdir ../mediawiki ../articles
tar -C /usr/share/mediawiki -ch --exclude=./LocalSettings.php --exclude=./config --exclude='./extensions*' . |
    tar -C ../mediawiki -x
install -d -o www-data ../wiki-cache
php ../mediawiki/maintenance/install.php --dbserver 127.0.0.1:8003 --dbuser root --confpath ../mediawiki \
    --server http://127.0.0.1 --scriptpath '' --pass only-for-this-test Wiki Editor
echo "\$wgMainCacheType = CACHE_ACCEL; \$wgCacheDirectory = '$(realpath ../wiki-cache)';" >>../mediawiki/LocalSettings.php
for n in $(seq 50); do
    for k in $(seq 8); do
        printf "== Part %s ==\nSome '''text''' about [[Article %s]].\n* one\n* two\n" "$k" $((n * k % 50 + 1))
    done >"../articles/Article_$n"
done
setpriv --reuid www-data php ../mediawiki/maintenance/importTextFiles.php --rc ../articles/*
setpriv --reuid www-data php ../mediawiki/maintenance/runJobs.php
