# Renews the certificates and the revocation list every hour. The health check reads /tmp/renewed.
#
# A run fails while the broker is still starting, and clients may be waiting for its revocation
# list. So the first retries come quickly.
pause=1
while true; do
    if timeout 50m ciphermq ca renew; then
        touch /tmp/renewed
        pause=1
        sleep 3600
    else
        sleep $pause
        pause=$((pause < 256 ? pause * 2 : pause))
    fi
done
