<!-- Updates the operations of a resource "data" from 1.0.0-rc.1. See docs/tasks/pair.md for the other steps. -->
<configuration>
  <resources>
    <primitive id="data">
      <operations>
        <op id="data-start" name="start" interval="0" timeout="120s"/>
        <op id="data-monitor" name="monitor" interval="2s" timeout="120s"/>
        <op id="data-standby" name="monitor" role="Stopped" interval="3s" timeout="120s"/>
      </operations>
    </primitive>
  </resources>
</configuration>
