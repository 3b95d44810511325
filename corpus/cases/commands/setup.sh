python3 -m venv ../venv
../venv/bin/pip install pandas==2.2.3 numpy==2.1.3 pathos==0.2.8 matplotlib==3.10.3 parso==0.8.4
npm install --prefix .. --ignore-scripts ajv@8.11.0
GO111MODULE=off GOPATH=/usr/share/gocode go build -tags libsqlite3 -o ../bin/nested nested.go

# Matplotlib lists the fonts on its first run.
env -u XDG_CACHE_HOME -u XDG_CONFIG_HOME HOME="$(realpath ..)" ../venv/bin/python -c 'import matplotlib.pyplot'
