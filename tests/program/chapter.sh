# Runs the code blocks of docs/serve.md, which are in the files $BLOCKS/N. It needs its own network,
# mounts and processes, because it changes /etc. The three hosts are addresses of this one.
set -euxo pipefail

ip link set lo up
for host in 1 2 3 17; do ip address add "10.0.0.$host/32" dev lo; done
cp -a /etc etc
mount --bind etc /etc
for folder in /usr/local/bin /var/lib /var/log /run; do mount -t tmpfs none "$folder"; done

eventually() {
    for _ in $(seq 400); do "$@" && return; sleep 0.1; done
    false
}

# Does what systemd does for `enable --now kontiki@NAME`.
systemctl() {
    setting() { sed -n "s/^$1=//p" /etc/systemd/system/kontiki@.service; }
    local user command
    user=$(setting User) command=$(setting ExecStart)
    install -d -o "$user" "/var/lib/$(setting StateDirectory)"
    setpriv --reuid "$user" --regid "$user" --init-groups ${command//%i/${3#*@}} &
}

echo "on one host"
mkdir one three && cd one
bash -e "$BLOCKS/0" &
eventually test -d data/node2
bash -e "$BLOCKS/1" >output &
eventually grep -q '"key":"beta","value":true' output
grep -q 'only one of these runs' output

echo "on three hosts"
cd ../three
source "$BLOCKS/2"
source "$BLOCKS/3"
mkdir -p /etc/systemd/system
cp "$BLOCKS/4" /etc/systemd/system/kontiki@.service
warnings=$(systemd-analyze verify kontiki@node0.service 2>&1)
[ -z "$warnings" ]
cd ..
for name in node0 node1 node2; do source <(sed "s/node0/$name/" "$BLOCKS/5"); done
source "$BLOCKS/6"
test -d /var/lib/kontiki/node2

echo "cron"
printf '#!/bin/sh\necho ran >>/run/reports\n' >/usr/local/bin/report
chmod +x /usr/local/bin/report
read -r _ _ _ _ _ _ line <"$BLOCKS/7"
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
sed -i 's/^{/{"accept_joins": true, "bootstrap": "never",/' /etc/kontiki/cluster.json
for name in node0 node1 node2; do
    node=$(pgrep -f "serve $name")
    kill "$node"
    wait "$node"
    systemctl enable --now "kontiki@$name"
    kontiki wait rejoined "$name"
done
bash -e "$BLOCKS/8" &
has_tags() { kontiki status | grep 'web7 has the tags http=10.0.0.17:8080'; }
eventually has_tags
