# Fills the volumes of the CA, the broker and the application, or copies them into a backup.
#
#   create    make a new deployment, unless the volumes have one
#   backup    copy the volumes to /backup/ciphermq
#   restore   fill empty volumes from /backup/ciphermq
set -eu
umask 077

ca=/var/lib/ciphermq
broker=/volumes/broker
shop=/volumes/shop
backup=/backup/ciphermq

fail() {
    echo "$*" >&2
    exit 1
}

# If one volume is lost, the keys and messages in the others must not be replaced.
require_empty_volumes() {
    for each in $ca/ca $ca/admin $broker/server $shop/identity; do
        [ ! -e $each ] || fail "$each exists, so nothing was changed. If the volumes hold" \
            "nothing that you need, remove them all with 'docker compose down --volumes'," \
            "which deletes the database too."
    done
}

# A container whose volume is lost would advise `ciphermq init`, which makes an unrelated CA.
require_filled_volumes() {
    for each in $broker/server $shop/identity; do
        [ -e $each ] || fail "$each is missing: its volume was lost. Restore a backup."
    done
}

# make-secrets makes a new passphrase if the old one isn't in place. With that passphrase, the
# restored application would work until its revocation list expires.
require_passphrase_of_backup() {
    mkdir /tmp/trial
    cp -R $backup/ca /tmp/trial
    ciphermq ca crl --home /tmp/trial >/dev/null ||
        fail "Nothing was restored. Is secrets/ca.passphrase the one that belongs to this backup?"
}

# Gives each volume to its container's user. An interrupted run leaves no file `complete`.
hand_over() {
    chown -R 7443:7443 $broker
    chown -R 7444:7444 $ca
    chown -R 7445:7445 $shop
    sync -f $broker $ca $shop
    touch $ca/complete
    sync $ca
}

create() {
    if [ -e $ca/complete ]; then
        require_filled_volumes
        return
    fi
    require_empty_volumes
    # /tmp is in memory, so each private key reaches the disk only in its owner's volume.
    new=/tmp/deployment
    ciphermq init $new --production --host broker >/dev/null
    ciphermq identity add shop --home $new --no-passphrase >/dev/null
    cp -a $new/ca $new/admin $ca
    cp -a $new/server $broker
    cp -a $new/identities/shop $shop/identity
    hand_over
    echo "Made the CA, the broker's certificate and the identity shop."
}

backup() {
    [ ! -e $backup ] || fail "$backup exists: give each backup a new directory."
    mkdir $backup.partial
    ciphermq backup $broker/server $backup.partial/broker
    cp -a $ca/ca $ca/admin $shop/identity $broker/server/data/audit $backup.partial
    chown -R --reference=/backup $backup.partial
    sync -f $backup.partial
    mv $backup.partial $backup
}

restore() {
    [ -d $backup ] || fail "$backup is missing: mount a complete backup at /backup."
    require_empty_volumes
    require_passphrase_of_backup
    cp -a $backup/ca $backup/admin $ca
    cp -a $backup/identity $shop
    ciphermq restore $backup/broker $broker/server
    cp -a $backup/audit $broker/server/data
    # A backup can lose its permissions on the way, and CipherMQ refuses keys that others can read.
    chmod -R go= $ca/ca $ca/admin $shop/identity $broker/server
    hand_over
}

case ${1:-} in
    create | backup | restore) "$1" ;;
    *) fail "Give one of the commands create, backup and restore." ;;
esac
