# Runs the config, the arguments and the probes of docs/deploy/kubernetes.yaml, after isolated.sh. Each
# pod is a network namespace with one address, which this namespace probes, as the kubelet does.

manifests=$FILES/kubernetes.yaml
mkdir -p /etc/kontiki /etc/kontiki-secret
export KONTIKI_CONFIG
KONTIKI_CONFIG=$(sed -n 's/.*name: KONTIKI_CONFIG, value: \(.*\)}/\1/p' "$manifests")
sed -n '/^    {$/,/^    }$/p' "$manifests" | sed 's|"/data"|"/var/lib/data"|' >"$KONTIKI_CONFIG"
arguments=$(sed -n 's/^ *args: \[\(.*\)\]$/\1/p' "$manifests" | tr -d '",')
probes=$(sed -n 's/.*httpGet: {path: \(.*\), port: \(.*\)}/\2 \1/p' "$manifests")
kontiki keygen /etc/kontiki-secret/key
ip link add pods up type bridge
set -f # [::] is no pattern

# Runs a cluster whose addresses start with $1, and have the options $2. The other arguments are the
# command of a container.
run_pods() {
    local prefix=$1 options=$2 pids=()
    shift 2
    ip address add ${prefix}9$options dev pods
    for n in 0 1 2; do echo "${prefix}1$n kontiki-$n.kontiki"; done >hosts
    mount --bind hosts /etc/hosts
    for n in 0 1 2; do
        ip netns add kontiki-$n
        ip link add pod$n up master pods type veth peer eth0 netns kontiki-$n
        ip -n kontiki-$n address add ${prefix}1$n$options dev eth0
        for link in lo eth0; do ip -n kontiki-$n link set $link up; done
        ip netns exec kontiki-$n "${@/'$(NODE_NAME)'/kontiki-$n}" &
        pids+=($!)
    done
    # The startup probe must succeed before the bootstrap.
    for n in 0 1 2; do eventually probe ${prefix}1$n $(head -1 <<<"$probes"); done
    source <(sed -n 's/^kubectl exec \(.*\) --/ip netns exec \1/p' "$FILES/6")
    for n in 0 1 2; do
        while read -r port path; do eventually probe ${prefix}1$n "$port" "$path"; done <<<"$probes"
    done
    for n in 0 1 2; do
        kill "${pids[n]}"
        wait "${pids[n]}"
        ip link delete pod$n
        ip netns delete kontiki-$n
    done
    ip address flush dev pods scope global
    ip neighbour flush dev pods
    rm -r /var/lib/data
}

run_pods fd00:: "/64 nodad" "$FILES/words" $arguments
run_pods fd00:: "/64 nodad" kontiki serve ${arguments/ / --http }
run_pods 10.0.0. /24 "$FILES/words" $arguments
