#!/bin/sh
# Prints what `swarm node add` needs to know about this machine, as KEY=VALUE lines. Changes nothing.
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
kernel=$(uname -r)
echo
echo "time=$(date +%s)"
echo "system=$(uname -s)"
echo "architecture=$(uname -m)"
echo "kernel=$kernel"
echo "address=$1"
echo "boot=$(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/net)"
! command -v swarmd >/dev/null || echo "installed=$(command -v swarmd)"
! SWARM_CONTEXT=default swarm info >/dev/null 2>&1 || echo running=yes
config=$(zcat /proc/config.gz 2>/dev/null || cat "/boot/config-$kernel" 2>/dev/null)
for module in vxlan:VXLAN overlay:OVERLAY_FS nf_tables:NF_TABLES sch_ingress:NET_SCH_INGRESS cls_bpf:NET_CLS_BPF; do
    name=${module%:*}
    if [ -d "/sys/module/$name" ] || modprobe -nq "$name" 2>/dev/null; then continue; fi
    case $config in *"CONFIG_${module#*:}=y"*) continue ;; esac
    # Without its configuration and its modules, nothing tells what a kernel has built in.
    if [ -n "$config" ] || [ -d "/lib/modules/$kernel" ]; then echo "missing=$name"; fi
done
# The listening TCP ports and the bound UDP ports, in hexadecimal.
sed -n 's/^ *[0-9]*: [0-9A-F]*:\([0-9A-F]*\) [^ ]* 0A .*/tcp=\1/p' /proc/net/tcp /proc/net/tcp6 2>/dev/null | sort -u
sed -n 's/^ *[0-9]*: [0-9A-F]*:\([0-9A-F]*\) [^ ]* 07 .*/udp=\1/p' /proc/net/udp /proc/net/udp6 2>/dev/null | sort -u
