# What each script in the guest begins with.
set -euo pipefail

# Repeats a command until it succeeds.
eventually() {
    local - end=$((SECONDS + 1200))
    set +x
    until "$@"; do
        ((SECONDS < end)) || return 1
        sleep 3
    done
}

# `set -e` ignores the status of `! COMMAND`, but not the status of this function.
fails() { ! "$@"; }

has_logged() { journalctl --quiet --boot --unit "$1" --grep "$2" >/dev/null; }
pid_of() { systemctl show --value --property MainPID "$1"; }
python3() { /opt/python/bin/python3 "$@"; } # as the guide says under "Get Python"
as_app() { runuser --user app -- /opt/ciphermq/bin/python "$@"; }

# Runs SQL on the tables of both services. The waits call this often, so it opens no PAM session, as `runuser` would.
query() {
    setpriv --reuid app --regid app --clear-groups \
        sqlite3 -init /dev/null -cmd '.timeout 60000' /srv/app/shop.db "ATTACH '/srv/app/billing.db' AS billing; $1"
}

has_more_than() { [[ $(query "SELECT count(*) > $1 FROM $2") == 1 ]]; }

each_order_has_one_invoice() {
    [[ $(query 'SELECT min(id IN (SELECT order_id FROM invoices) IS TRUE) AND count(*) = (SELECT count(*) FROM invoices) FROM orders') == 1 ]]
}

order_is_billed() {
    as_app shop.py "$1"
    eventually each_order_has_one_invoice
}

# Prints the page /metrics of a local port.
metrics() {
    exec 3<>"/dev/tcp/127.0.0.1/$1"
    printf 'GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n' >&3
    cat <&3
}

trap '(($? == 0)) || journalctl --boot --lines 80 --unit "ciphermq*"' EXIT
cd /srv/app
PS4='+ ${SECONDS}s '
set -x
