<!-- Attaches the volume "data" as /dev/nbd0 and mounts its ext4 filesystem on /srv/data. Load this file with:
     cibadmin -M -c -o configuration -x file-system.xml -->
<configuration>
  <resources>
    <primitive id="data" class="ocf" provider="dmiod" type="device">
      <instance_attributes id="data-parameters">
        <nvpair id="data-name" name="name" value="data"/>
        <nvpair id="data-attach" name="attach" value="/dev/nbd0"/>
      </instance_attributes>
      <meta_attributes id="data-meta">
        <nvpair id="data-priority" name="priority" value="1"/>
        <nvpair id="data-stickiness" name="resource-stickiness" value="100"/>
        <!-- Let failures expire, so that Pacemaker retries a start that was refused. -->
        <nvpair id="data-failure-timeout" name="failure-timeout" value="10s"/>
      </meta_attributes>
      <operations>
        <op id="data-start" name="start" interval="0" timeout="120s"/>
        <op id="data-stop" name="stop" interval="0" timeout="60s"/>
        <!-- Keep this interval short: after the standby is fenced, I/O waits until the next call. -->
        <op id="data-monitor" name="monitor" interval="2s" timeout="120s"/>
        <!-- Required: a standby takes over only if it has seen that its leg is in sync. -->
        <op id="data-standby" name="monitor" role="Stopped" interval="3s" timeout="120s"/>
      </operations>
    </primitive>
    <primitive id="files" class="ocf" provider="heartbeat" type="Filesystem">
      <instance_attributes id="files-parameters">
        <nvpair id="files-device" name="device" value="/dev/nbd0"/>
        <nvpair id="files-directory" name="directory" value="/srv/data"/>
        <nvpair id="files-fstype" name="fstype" value="ext4"/>
      </instance_attributes>
      <operations>
        <op id="files-start" name="start" interval="0" timeout="60s"/>
        <op id="files-stop" name="stop" interval="0" timeout="60s"/>
        <op id="files-monitor" name="monitor" interval="20s" timeout="60s"/>
      </operations>
    </primitive>
  </resources>
  <constraints>
    <rsc_colocation id="files-with-data" rsc="files" with-rsc="data" score="INFINITY"/>
    <rsc_order id="files-after-data" first="data" then="files"/>
  </constraints>
</configuration>
