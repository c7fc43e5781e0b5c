// A write load for the guest tests that interrupt the daemon under a mounted filesystem.

/**
 * Defines `load FILE`, which runs fio with read-back verification repeatedly until /run/stop
 * exists. Also defines `wait_for_writes`, which returns when another MiB has been written to
 * /dev/nbd0, and fails if the process `$fio` has ended.
 */
export const LOAD_SCRIPT = `
  load() {
    while [ ! -e /run/stop ]; do
      fio --name=x --filename=$1 --ioengine=libaio --direct=1 --rw=randwrite --iodepth=16 --size=24M \\
        --bsrange=512-64k --bs_unaligned=0 \\
        --verify=crc32c --verify_fatal=1 --output-format=terse --output=/run/fio.out || { echo "FIO FAILED: $?"; exit 1; }
    done
  }
  wait_for_writes() {
    local before=$(awk '{ print $7 }' /sys/block/nbd0/stat)
    until [ $(awk '{ print $7 }' /sys/block/nbd0/stat) -gt $((before + 2048)) ]; do kill -0 $fio; sleep 0.1; done
  }`;
