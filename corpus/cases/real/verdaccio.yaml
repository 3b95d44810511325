storage: ./packages
auth: { htpasswd: { file: ./htpasswd } }
packages: { "**": { access: $all, publish: $all } }
listen: 127.0.0.1:8000
log: { type: stdout, format: pretty, level: http }
