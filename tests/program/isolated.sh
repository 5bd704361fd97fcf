# The start of chapter.sh and pods.sh. They need their own network, mounts and processes, because
# they change /etc. The code blocks of docs/production.md are in the files $FILES/N.
set -euxo pipefail

ip link set lo up
cp -a /etc etc
mount --bind etc /etc
for folder in /usr/local/bin /var/lib /var/log /run; do mount -t tmpfs none "$folder"; done

eventually() {
    for _ in $(seq 400); do "$@" && return; sleep 0.1; done
    false
}

# Succeeds if the server at the IP address $1 and the port $2 answers the path $3 with 200.
probe() (
    exec 3<>"/dev/tcp/$1/$2" || exit
    env printf 'GET %s HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n' "$3" >&3
    read -r -t 10 _ code _ <&3 && [ "$code" = 200 ]
)
