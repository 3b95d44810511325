# Starts one process after the other, until it is ended.
while :; do
    basename /srv/kvtop-corpus/photo.jpg .jpg >/dev/null
done
