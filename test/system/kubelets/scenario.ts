// Runs each scenario in a new cluster, so that no scenario inherits the faults of another.
import { Cluster, type ClusterOptions } from './cluster.ts';

/** Runs `scenario` in a new cluster with the chart installed. Keeps the logs if it fails. */
export async function withCluster(
  scenario: (cluster: Cluster) => Promise<void>,
  options: ClusterOptions = {},
): Promise<void> {
  const cluster = new Cluster(options);
  let hasFailed = true;
  try {
    await cluster.start();
    await scenario(cluster);
    hasFailed = false;
  } finally {
    await cluster.stop(hasFailed);
  }
}
