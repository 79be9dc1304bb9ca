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
as_app() { runuser --user app -- /opt/ciphermq/bin/python "$@"; }
query() { runuser --user app -- sqlite3 -cmd '.timeout 60000' "/srv/app/$1.db" "$2"; }

each_order_has_one_invoice() {
    local orders
    orders=$(query shop 'SELECT id FROM orders ORDER BY 1')
    [[ $orders && $orders == "$(query billing 'SELECT order_id FROM invoices ORDER BY 1')" ]]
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
set -x
