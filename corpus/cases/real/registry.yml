version: 0.1
storage: { filesystem: { rootdirectory: ./images } }
http: { addr: "127.0.0.1:8000" }
auth: { htpasswd: { realm: images, path: ./htpasswd } }
