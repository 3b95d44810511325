# Repeats its arguments in one session. Each is a statement, or the seconds of a pause.
while :; do
    for step; do
        case $step in
        [0-9]*) printf '%s\n' "system sleep $step" ;;
        *) printf '%s;\n' "$step" ;;
        esac
    done
done | mariadb --no-defaults --host=127.0.0.1 --port=8003 --user=root shop
