// PostgreSQL on a volume. The pod runs the host's PostgreSQL, so that it needs no image of its own.
import { withCluster } from './scenario.ts';
import { REPORT_FUNCTION, Writer } from './writer.ts';

/**
 * Runs pgbench, and one more client for each stream. Such a client commits one number per
 * transaction, and reports the number when psql prints it, which is after the commit.
 */
const SCRIPT = `${REPORT_FUNCTION}
  set -e
  if [ ! -e $PGDATA ]; then initdb --data-checksums --no-sync > /dev/null; sync -f $PGDATA; is_new=1; fi
  pg_ctl start --wait --timeout 400 -o "-k /tmp -c listen_addresses= -c max_wal_size=64MB"
  if [ -n "$is_new" ]; then
    pgbench --initialize --quiet
    psql -c 'create table numbers (stream int, n int, primary key (stream, n))'
  fi
  pgbench --no-vacuum --client 4 --time 3600 &
  write_numbers() {
    set -- $1 $(psql -AtF ' ' -c "select count(*), coalesce(max(n), 0) from numbers where stream = $1")
    if [ $2 = $3 ]; then report $1 found $2; else report $1 damaged $2; fi
    seq -f "insert into numbers values ($1, %.0f) returning n;" $(($2 + 1)) inf |
      psql -qAt -v ON_ERROR_STOP=1 | while read -r n; do report $1 acked $n; done
  }
  for stream in $STREAMS; do write_numbers $stream & done
  wait`;
const SETTINGS = `export PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
  export PGDATA=/v0/data PGHOST=/tmp PGDATABASE=postgres;`;

/** Each pgbench transaction adds the same amount to all four tables. */
const BALANCE_QUERY = `select count(distinct total) from (
  select sum(abalance) as total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers
  union all select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) as totals`;

it('keeps every committed transaction of PostgreSQL when its node loses power under load', () =>
  withCluster(async (cluster) => {
    const nobody = 65534;
    const database = new Writer(cluster, 'postgres', {
      size: '1Gi',
      streamCount: 2,
      hostPaths: ['/usr'],
      container: { image: 'localhost/dmiod:loop', command: ['sh', '-c', SETTINGS + SCRIPT] },
      pod: {
        securityContext: {
          runAsUser: nobody,
          fsGroup: nobody,
          // PostgreSQL refuses a data directory that the kubelet has made writable for the group.
          fsGroupChangePolicy: 'OnRootMismatch',
        },
      },
    });
    await database.start();
    await database.waitForWrites(1000);
    await cluster.waitUntilHealthy();

    await database.restartBy(() => cluster.control('power-off', database.node));
    expect(database.findLostWrites()).toEqual([]);
    expect(await database.run(`${SETTINGS} psql -Atc '${BALANCE_QUERY}'`)).toBe('1\n');
    await database.run(`${SETTINGS} pg_amcheck --install-missing --heapallindexed`);
  }));
