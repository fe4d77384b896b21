<?xml version="1.0" encoding="utf-8"?>
<zone target="ACCEPT">
  <short>Blixard</short>
  <description>Networks of VMs. What they send to the outside is forwarded; blixard-netd decides which of them may. On this host they reach only the services below.</description>
  <interface name="bx+"/>
  <protocol value="icmp"/>
  <protocol value="ipv6-icmp"/>
  <port protocol="udp" port="18053"/>
  <port protocol="tcp" port="18053"/>
  <port protocol="udp" port="18054"/>
  <port protocol="tcp" port="18054"/>
  <service name="dns"/>
  <service name="ssh"/>
  <rule priority="32767">
    <reject/>
  </rule>
</zone>
