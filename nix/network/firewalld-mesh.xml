<?xml version="1.0" encoding="utf-8"?>
<policy target="CONTINUE">
  <short>Blixard mesh</short>
  <description>The default ports of the tunnels between hosts: VXLAN and WireGuard. blixard-netd accepts only other hosts of the cluster there. blixard-link listens at the other ports while the cluster has hosts behind NAT.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="HOST"/>
  <port protocol="udp" port="4797"/>
  <port protocol="udp" port="4798"/>
  <port protocol="tcp" port="18055"/>
  <port protocol="udp" port="18055-18056"/>
</policy>
