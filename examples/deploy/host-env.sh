#!/bin/sh
# Prints /etc/shardraft/host-ID.env for a cluster with several hosts on each of three machines.
# Hosts 1, 4, 7... run on machine 1, hosts 2, 5, 8... on machine 2, and so on. See docs/many-cores.md.
set -eu

# Replace these with the addresses of your machines.
address_1=10.0.0.1
address_2=10.0.0.2
address_3=10.0.0.3

if [ $# -ne 2 ] || ! [ "$1" -gt 0 ] || ! [ "$2" -gt 0 ]; then
  echo "usage: $0 ID SHARDS" >&2
  exit 2
fi
id=$1
shards=$2
machine=$(((id - 1) % 3 + 1))
case $machine in
  1) address=$address_1 ;;
  2) address=$address_2 ;;
  3) address=$address_3 ;;
esac

echo "SHARDRAFT_HOST_LISTEN=$address:$((7400 + (id - 1) / 3))"
echo "SHARDRAFT_HOST_DOMAIN=machine-$machine"
echo "SHARDRAFT_HOST_CERTIFICATES=/etc/shardraft/host-$id"
echo "SHARDRAFT_HOST_CONFIG=/etc/shardraft/shared-machine.toml"
if [ "$id" -le 3 ]; then
  echo "SHARDRAFT_HOST_PEER=1=$address_1:7400,2=$address_2:7400,3=$address_3:7400"
  echo "SHARDRAFT_HOST_SHARDS=$shards"
  echo "SHARDRAFT_HOST_NO_BOOTSTRAP=false"
else
  echo "SHARDRAFT_HOST_JOIN=$address_1:7400,$address_2:7400,$address_3:7400"
fi
