python3 -m venv ../venv
npm install --prefix .. --ignore-scripts wiremock@3.13.2
cp ../node_modules/wiremock/build/*.jar ../wiremock.jar
sqlite3 ../payments.db <payments.sql
git -c safe.directory='*' clone --bare "$CHECKOUT" ../history.git

# Debian's Redmine is made for /etc and /var, so this is a copy with its own configuration.
site=$(realpath ../redmine)
mkdir "$site"
tar -C /usr/share/redmine -ch --exclude=./instances --exclude=./Gemfile.lock --exclude=./config/database.yml . |
    tar -C "$site" -x
for directory in config log tmp files; do mkdir -p "$site/instances/default/$directory"; done
echo "production: {adapter: postgresql, host: 127.0.0.1, port: 8003, database: redmine, username: postgres}" |
    tee "$site/config/database.yml" >"$site/instances/default/config/database.yml"
sed -i "s|^Dir\['/usr/share/redmine/.*\]\.select|Dir['$site/config/database.yml'].select|" "$site/Gemfile"
echo "gem 'puma'" >>"$site/Gemfile"
(cd "$site" && bundle install --local)

sh postgres.sh initdb --no-sync --encoding UTF8 --no-locale --auth trust
printf 'create database redmine\ncreate database bank\n' | sh postgres.sh sql postgres
sh postgres.sh serve &
trap "kill -INT $!; wait" EXIT
until pg_isready -h 127.0.0.1 -p 8003; do sleep 1; done
pgbench -h 127.0.0.1 -p 8003 -U postgres --initialize --scale 1 bank
sh redmine.sh rake db:migrate
sh redmine.sh rake redmine:load_default_data
sh redmine.sh ruby bin/rails runner "$PWD/issues.rb"
