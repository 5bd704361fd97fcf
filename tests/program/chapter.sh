# Runs the commands of docs/production.md, after isolated.sh. The three hosts are addresses of this one.

for host in 1 2 3 17; do ip address add "10.0.0.$host/32" dev lo; done

setting() { sed -n "s/^$1=//p" /etc/systemd/system/kontiki@.service; }

# Does what systemd does for the node $1, after $2 seconds. Each node has its own loopback address
# for the probes.
start() {
    local user command
    user=$(setting User) command=$(setting ExecStart)
    command=${command/127.0.0.1/127.0.1.1${1#node}}
    install -d -o "$user" "/var/lib/$(setting StateDirectory)"
    {
        sleep "${2:-0}"
        exec env -i "$(setting Environment)" setpriv --reuid "$user" --regid "$user" --init-groups \
            ${command//%i/$1}
    } > >(tee -a "/var/log/$1" >&2) 2>&1 &
    echo $! >"/run/$1"
}

# Fails unless the node $1 exits with 0 after SIGTERM.
stop() {
    kill "$(<"/run/$1")"
    wait "$(<"/run/$1")"
}

systemctl() {
    local name=${*: -1}
    name=${name#*@}
    case $1 in
    enable)
        start "$name"
        # The hosts share their files, so this node must have read them before the next installs them.
        eventually probe "127.0.1.1${name#node}" 8018 /livez
        ;;
    restart)
        stop "$name"
        start "$name"
        ;;
    kill)
        kill -KILL "$(<"/run/$name")"
        wait "$(<"/run/$name")" || :
        [ "$(setting Restart)" = always ]
        start "$name" "$(setting RestartSec)"
        ;;
    *) false ;;
    esac
}

# The hosts share their users.
useradd() { id "${*: -1}" || command useradd "$@"; }

# Follows the section "On hosts". The arguments edit the block that installs a node.
deploy() {
    source "$FILES/1"
    ln -s "$(command -v kontiki)" "$FILES/words" .
    for name in node0 node1 node2; do source <(sed -e "s/node0/$name/" "$@" "$FILES/2"); done
    warnings=$(systemd-analyze verify kontiki@node0.service 2>&1)
    [ -z "$warnings" ]
    source "$FILES/3"
    test -d /var/lib/kontiki/node2
    for path in /livez /readyz /rejoined /metrics; do eventually probe 127.0.1.12 8018 $path; done
}

echo "without code, on one host"
mkdir one own serve && cd one
bash -e "$FILES/7" &
eventually test -d data/node2
bash -e "$FILES/8" >output &
eventually grep -q '"key":"beta","value":true' output
grep -q 'only one of these runs' output

echo "a program of your own"
cd ../own
cp "$FILES/kontiki.service" .
deploy
source "$FILES/4" >output
[ "$(grep -x '[0-9]*' output | xargs)" = "1 2" ]
grep -q '"raft": *2' output
source "$FILES/5"
test -e backup-*
grep -q INFO /var/log/node0
for name in node0 node1 node2; do stop $name; done
rm -r /var/lib/kontiki /usr/local/bin/*
hash -r
unset KONTIKI_CONFIG

echo "without code, on three hosts"
cd ../serve
cp "$FILES/kontiki.service" .
source "$FILES/9"
deploy -e 's/ words$//'

echo "cron"
printf '#!/bin/sh\necho ran >>/run/reports\n' >/usr/local/bin/report
chmod +x /usr/local/bin/report
read -r _ _ _ _ _ _ line <"$FILES/10"
env -i /bin/sh -c "exec $line" &
first=$!
eventually test -e /run/reports
for _ in second third; do
    sleep 0.2
    mail=$(env -i /bin/sh -c "$line; echo \$?" 2>&1)
    [ "$mail" = 124 ]
done
kill $first
wait $first
[ "$(cat /run/reports)" = ran ]

echo "a worker"
for name in node0 node1 node2; do
    cp cluster.json /etc/kontiki # each host has its own file
    source <(sed "s/node0/$name/" "$FILES/11")
done
env -u KONTIKI_CONFIG bash -e "$FILES/12" &
has_tags() { kontiki status | grep 'web7 has the tags http=10.0.0.17:8080'; }
eventually has_tags
