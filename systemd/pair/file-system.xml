<!-- Attaches the device as /dev/nbd0 and mounts its ext4 filesystem on /srv/data. Load cluster.xml first,
     then load this file with:
     cibadmin -M -c -o configuration -x file-system.xml -->
<configuration>
  <resources>
    <primitive id="data">
      <instance_attributes id="data-parameters">
        <nvpair id="data-attach" name="attach" value="/dev/nbd0"/>
      </instance_attributes>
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
