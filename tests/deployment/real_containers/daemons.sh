#!/usr/bin/env bash
# Runs the daemons of test_real_containers.py until its standard input ends: daemons.sh MODE
#
#   builder      Docker on the machine's network, which it leaves as it is. Builds can download.
#   docker       Docker with its bridges and rules. The caller provides an empty network namespace.
#   kubernetes   The same, and a Kubernetes of one node that has the image mysite:1.
#
# It prints one line when they are ready. The working directory keeps Docker's images from one call to the next,
# and `run` in it has the logs of the last call. host.py sets the variables, and TOOLS names the installed tools.
#
# The daemons have their own namespaces for mounts, cgroups and processes. When the first process of such a
# namespace ends, the kernel kills all others and drops the mounts. Standard input also ends if the test is killed.
set -euo pipefail
MODE=$1
HERE=$(dirname "$0")
RUN=$PWD/run
NODE_ADDRESS=10.99.0.1
PODS_SOCKET=/run/pods/containerd.sock

# daemon PROGRAM ARGUMENT...
daemon() {
  "$@" </dev/null &>"$RUN/$1.log" &
  DAEMONS+=($!)
}

# wait_until COMMAND...  It gives up if a daemon has died, or if standard input has ended.
wait_until() {
  local pid
  until "$@" </dev/null &>"$RUN/waiting.log"; do
    for pid in "${DAEMONS[@]}"; do
      kill -0 "$pid"
    done
    if read -rt 0; then
      exit 1
    fi
    sleep 0.5
  done
}

# Prints a line for each hierarchy of cgroups v1: its controllers, and this process's cgroup in it.
hierarchies() {
  awk -F: '$2 != "" { print $2, $3 }' /proc/self/cgroup
}

# Containers get cgroups below the caller's own, so that they stay within its limits.
make_cgroups() {
  local controllers parent cgroup
  while read -r controllers parent; do
    parent=/sys/fs/cgroup/${controllers#name=}$parent
    cgroup=$(mktemp --directory "$parent/coterie-containers-XXXXXX")
    CGROUPS+=("$cgroup")
    if [ "$controllers" = cpuset ]; then # A new one has no cores and no memory.
      cat "$parent/cpuset.cpus" >"$cgroup/cpuset.cpus"
      cat "$parent/cpuset.mems" >"$cgroup/cpuset.mems"
    fi
  done < <(hierarchies)
}

# The kernel may count a process for a moment after its end.
remove_cgroups() {
  local cgroup
  for cgroup in "${CGROUPS[@]}"; do
    for _ in {1..100}; do
      find "$cgroup" -depth -type d -delete && continue 2
      sleep 0.1
    done
    exit 1
  done
}

enter_namespaces() {
  local cgroup
  for cgroup in "${CGROUPS[@]}"; do
    echo $BASHPID >"$cgroup/cgroup.procs"
  done
  exec unshare --mount --cgroup --pid --mount-proc --kill-child tini -- "$0" "$MODE" inside
}

# The daemons write to fixed places, which must not be the machine's.
make_private_mounts() {
  local place controllers
  mkdir "$RUN/etc" "$RUN/etc-work"
  mount -t overlay -o "lowerdir=/etc,upperdir=$RUN/etc,workdir=$RUN/etc-work" overlay /etc
  rm -rf /etc/cni /etc/containerd /etc/docker
  if [ "$MODE" != builder ]; then
    mount -t sysfs sysfs /sys # It shows the network devices of whoever has mounted it.
  fi
  for place in /opt /run /sys/fs/cgroup /var/lib /var/log; do
    mount -t tmpfs tmpfs $place
  done
  while read -r controllers _; do
    place=/sys/fs/cgroup/${controllers#name=}
    mkdir "$place"
    mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "$place"
  done < <(hierarchies)
  mount --make-rshared / # With the containers. `unshare` has already cut the link to the machine.
}

# start_docker OPTION...
start_docker() {
  daemon dockerd --data-root="$PWD/docker" --host="$DOCKER_HOST" --oom-score-adjust=0 "$@"
  wait_until docker info
}

start_docker_with_bridges() {
  if [ -n "$(ip route)" ]; then
    echo "Docker would change this network. Use an empty network namespace." >&2
    exit 1
  fi
  ip link set lo up
  start_docker
}

make_network_of_pods() {
  ip link add node up type bridge
  ip address add $NODE_ADDRESS/24 dev node
  ip route add default dev node
  iptables --policy FORWARD ACCEPT # Docker has closed the way from the pods to its PostgreSQL.
  install -D "$HERE/pods.conflist" /etc/cni/net.d/pods.conflist
  mkdir /opt/cni
  ln -s "$TOOLS/usr/lib/cni" /opt/cni/bin
}

start_runtime_of_pods() {
  # Its copies of the images are in memory. On a disk, deleting them can take minutes.
  daemon containerd --config="$HERE/containerd.toml" --root=/var/lib/pods --state=/run/pods \
    --address=$PODS_SOCKET
  wait_until test -S $PODS_SOCKET
  docker save mysite:1 localhost/pause:1 | ctr --address=$PODS_SOCKET --namespace=k8s.io images import - >&2
}

start_control_plane() {
  echo "test,admin,1,system:masters" >"$RUN/tokens.csv"
  openssl genrsa -out "$RUN/accounts.key" 2048
  daemon etcd --data-dir=/run/etcd
  daemon kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir="$RUN/certificates" \
    --bind-address=127.0.0.1 --advertise-address=$NODE_ADDRESS --service-cluster-ip-range=10.97.0.0/24 \
    --token-auth-file="$RUN/tokens.csv" --kubelet-preferred-address-types=InternalIP \
    --service-account-issuer=https://localhost --service-account-key-file="$RUN/accounts.key" \
    --service-account-signing-key-file="$RUN/accounts.key"
  wait_until kubectl get --raw /readyz
  daemon kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
    --controllers=deployment,garbagecollector,job,nodelifecycle,replicaset,serviceaccount
  daemon kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
  wait_until kubectl get serviceaccount default
}

start_kubelet() {
  local setting copy
  # The kubelet would change these settings for the whole machine, so it gets copies.
  for setting in kernel/keys/root_maxbytes kernel/keys/root_maxkeys kernel/panic kernel/panic_on_oops \
    vm/overcommit_memory vm/panic_on_oom; do
    copy=$RUN/$(basename $setting)
    cat /proc/sys/$setting >"$copy"
    mount --bind "$copy" /proc/sys/$setting
  done
  daemon kubelet --kubeconfig="$KUBECONFIG" --config="$HERE/kubelet.yaml" --root-dir="$RUN/kubelet" \
    --node-ip=$NODE_ADDRESS --hostname-override=node
  wait_until kubectl wait --for=condition=Ready node/node
}

start_daemons() {
  case $MODE in
    builder) start_docker --bridge=none --iptables=false --ip-forward=false --ip-masq=false ;;
    docker) start_docker_with_bridges ;;
    kubernetes)
      start_docker_with_bridges
      make_network_of_pods
      start_runtime_of_pods
      start_control_plane
      start_kubelet
      ;;
  esac
}

if [ "${2:-}" = inside ]; then
  DAEMONS=()
  make_private_mounts
  start_daemons
  echo ready
  cat >/dev/null
else
  CGROUPS=()
  trap remove_cgroups EXIT
  rm -rf "$RUN"
  mkdir "$RUN"
  make_cgroups
  (enter_namespaces)
fi
