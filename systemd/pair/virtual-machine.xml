<!-- Attaches the device as /dev/nbd0 and runs a libvirt virtual machine that uses it as its disk. The domain
     definition (from virsh dumpxml) must be in /etc/dmiod/machine.xml on both nodes. Moving the resource to the
     other node restarts the virtual machine. Load cluster.xml first, then load this file with:
     cibadmin -M -c -o configuration -x virtual-machine.xml -->
<configuration>
  <resources>
    <primitive id="data">
      <instance_attributes id="data-parameters">
        <nvpair id="data-attach" name="attach" value="/dev/nbd0"/>
      </instance_attributes>
    </primitive>
    <primitive id="machine" class="ocf" provider="heartbeat" type="VirtualDomain">
      <instance_attributes id="machine-parameters">
        <nvpair id="machine-config" name="config" value="/etc/dmiod/machine.xml"/>
        <nvpair id="machine-hypervisor" name="hypervisor" value="qemu:///system"/>
      </instance_attributes>
      <operations>
        <op id="machine-start" name="start" interval="0" timeout="90s"/>
        <op id="machine-stop" name="stop" interval="0" timeout="120s"/>
        <op id="machine-monitor" name="monitor" interval="10s" timeout="60s"/>
      </operations>
    </primitive>
  </resources>
  <constraints>
    <rsc_colocation id="machine-with-data" rsc="machine" with-rsc="data" score="INFINITY"/>
    <rsc_order id="machine-after-data" first="data" then="machine"/>
  </constraints>
</configuration>
