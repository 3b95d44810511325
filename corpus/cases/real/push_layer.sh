# Uploads a layer to the registry, and writes its path to layer.path.
set -eu
seq 20000 >layer
digest=sha256:$(sha256sum layer | cut -d ' ' -f 1)
upload=$(curl -fsu ci:ci -X POST -w '%header{location}' 127.0.0.1:8000/v2/shop/blobs/uploads/)
curl -fsu ci:ci -T layer "$upload&digest=$digest"
echo "/v2/shop/blobs/$digest" >layer.path
