python3 -m venv ../venv

# Usage: release ENVIRONMENT REQUIREMENT...
release() {
    environment=../$1
    shift
    python3 -m venv --without-pip "$environment"
    ../venv/bin/pip --python "$environment/bin/python" install "$@"
}

release bdd/slow pytest-bdd==4.0.0 pytest==7.4.4
release bdd/good pytest-bdd==4.0.1 pytest==7.4.4
release black/slow black==24.2.0
release black/good black==24.3.0
release pylint/good pylint==2.13.0 setuptools==69.5.1 wrapt==1.14.1
# The slow release asks for a version of wrapt that predates Python 3.11.
release pylint/slow setuptools==69.5.1 wrapt==1.14.1 lazy-object-proxy 'isort<6' 'mccabe<0.7' platformdirs toml
release pylint/slow --no-deps pylint==2.12.2 astroid==2.9.3
release sqlparse/slow sqlparse==0.5.5
release sqlparse/good sqlparse==0.6.0
release jsonschema/slow jsonschema==4.0.1
release jsonschema/good jsonschema==4.3.1
release dateparser/slow dateparser==1.2.1
release dateparser/good dateparser==1.2.2
npm install --ignore-scripts --prefix ../marked/slow marked@4.0.5
npm install --ignore-scripts --prefix ../marked/good marked@4.0.6

# These fill caches on their first run.
python3 bdd_input.py 2
for side in slow good; do
    ../bdd/$side/bin/python -m pytest -q -p no:cacheprovider
    HOME=$(realpath ..) ../black/$side/bin/python -m black --code pass
    ../dateparser/$side/bin/python dateparser_run.py
done
