<!-- Pacemaker configuration for fencing. Change the node names and the fence devices to match your hosts, then
     load this file with:
     cibadmin -M -c -o configuration -x cluster.xml -->
<configuration>
  <crm_config>
    <cluster_property_set id="cib-bootstrap-options">
      <nvpair id="cib-bootstrap-options-stonith-enabled" name="stonith-enabled" value="true"/>
      <!-- If the link fails, the node that runs the services fences the other node first. This delay must be
           longer than a fencing operation takes. -->
      <nvpair id="cib-bootstrap-options-priority-fencing-delay" name="priority-fencing-delay" value="5s"/>
      <!-- How long a starting node looks for an existing designated controller (DC) before it calls an election. -->
      <nvpair id="cib-bootstrap-options-dc-deadtime" name="dc-deadtime" value="5s"/>
    </cluster_property_set>
  </crm_config>
  <resources>
    <!-- Any fence agent works (stonith_admin -I lists them), provided that it does not depend on the link
         between the nodes. -->
    <primitive id="fence-a" class="stonith" type="fence_ipmilan">
      <instance_attributes id="fence-a-parameters">
        <nvpair id="fence-a-node" name="pcmk_host_list" value="node-a"/>
        <nvpair id="fence-a-ip" name="ip" value="198.51.100.1"/>
        <nvpair id="fence-a-username" name="username" value="CHANGE-ME"/>
        <nvpair id="fence-a-password" name="password" value="CHANGE-ME"/>
        <nvpair id="fence-a-lanplus" name="lanplus" value="1"/>
      </instance_attributes>
    </primitive>
    <primitive id="fence-b" class="stonith" type="fence_ipmilan">
      <instance_attributes id="fence-b-parameters">
        <nvpair id="fence-b-node" name="pcmk_host_list" value="node-b"/>
        <nvpair id="fence-b-ip" name="ip" value="198.51.100.2"/>
        <nvpair id="fence-b-username" name="username" value="CHANGE-ME"/>
        <nvpair id="fence-b-password" name="password" value="CHANGE-ME"/>
        <nvpair id="fence-b-lanplus" name="lanplus" value="1"/>
      </instance_attributes>
    </primitive>
  </resources>
</configuration>
