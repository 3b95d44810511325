# Runs a command of the bundle in ../redmine.
cd ../redmine
export RAILS_ENV=production SECRET_KEY_BASE=only-for-this-test-0123456789abcdef REDMINE_LANG=en
exec bundle exec "$@"
