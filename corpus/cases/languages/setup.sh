javac -d ../classes ./*.java
python3 -m venv ../venv
../venv/bin/pip install sqlparse
esbuild shop.ts --bundle --minify --sourcemap --platform=node --outfile=../shop.js
go build -ldflags='-s -w' -o ../bin/routes routes.go
go build -o ../bin/events events.go
