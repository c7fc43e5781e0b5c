<!-- Runs the libvirt guest "vm1" on the volume "vm1". The output of virsh dumpxml must be in /etc/dmiod/vm1.xml on
     both nodes. A planned move is a live migration. Load this file with:
     cibadmin -M -c -o configuration -x virtual-machine.xml -->
<configuration>
  <resources>
    <primitive id="vm1-disk" class="ocf" provider="dmiod" type="device">
      <instance_attributes id="vm1-disk-parameters">
        <nvpair id="vm1-disk-name" name="name" value="vm1"/>
      </instance_attributes>
      <meta_attributes id="vm1-disk-meta">
        <nvpair id="vm1-disk-migrate" name="allow-migrate" value="true"/>
        <nvpair id="vm1-disk-priority" name="priority" value="1"/>
        <nvpair id="vm1-disk-stickiness" name="resource-stickiness" value="100"/>
        <!-- Let failures expire, so that Pacemaker retries a start that was refused. -->
        <nvpair id="vm1-disk-failure-timeout" name="failure-timeout" value="10s"/>
      </meta_attributes>
      <operations>
        <op id="vm1-disk-start" name="start" interval="0" timeout="120s"/>
        <op id="vm1-disk-stop" name="stop" interval="0" timeout="60s"/>
        <op id="vm1-disk-migrate-from" name="migrate_from" interval="0" timeout="120s"/>
        <!-- Keep this interval short: after the standby is fenced, I/O waits until the next call. -->
        <op id="vm1-disk-monitor" name="monitor" interval="2s" timeout="120s"/>
        <!-- Required: a standby takes over only if it has seen that its leg is in sync. -->
        <op id="vm1-disk-standby" name="monitor" role="Stopped" interval="3s" timeout="120s"/>
      </operations>
    </primitive>
    <primitive id="vm1" class="ocf" provider="heartbeat" type="VirtualDomain">
      <instance_attributes id="vm1-parameters">
        <nvpair id="vm1-config" name="config" value="/etc/dmiod/vm1.xml"/>
        <nvpair id="vm1-hypervisor" name="hypervisor" value="qemu:///system"/>
        <nvpair id="vm1-transport" name="migration_transport" value="ssh"/>
      </instance_attributes>
      <meta_attributes id="vm1-meta">
        <nvpair id="vm1-migrate" name="allow-migrate" value="true"/>
      </meta_attributes>
      <operations>
        <op id="vm1-start" name="start" interval="0" timeout="90s"/>
        <op id="vm1-stop" name="stop" interval="0" timeout="120s"/>
        <op id="vm1-migrate-to" name="migrate_to" interval="0" timeout="600s"/>
        <op id="vm1-monitor" name="monitor" interval="10s" timeout="60s"/>
      </operations>
    </primitive>
  </resources>
  <constraints>
    <rsc_colocation id="vm1-with-disk" rsc="vm1" with-rsc="vm1-disk" score="INFINITY"/>
    <rsc_order id="vm1-after-disk" first="vm1-disk" then="vm1"/>
  </constraints>
</configuration>
