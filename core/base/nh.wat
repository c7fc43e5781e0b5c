;; Computes the 32-bit checksum of a 4096-byte data block. The block is hashed with NH (RFC 4418, UMAC), and the
;; 64-bit hash is then mixed with the block number. core/mirror/format.md specifies the algorithm, and nh.ts
;; contains the compiled form of this module.
;;
;; nh.ts stores the key, 1024 words of 32 bits, at address 0 of the imported memory. The function takes the
;; address of the block ($at) and the block number ($block).
(module
  (import "m" "memory" (memory 1))
  (func (export "sum") (param $at i32) (param $block i32) (result i32)
    (local $key i32) (local $x v128) (local $y v128) (local $low v128) (local $high v128) (local $sum i64)
    (loop $next
      ;; Take 32 bytes of data and add the matching key words. $x holds the first four sums, $y the other four.
      (local.set $x (i32x4.add (v128.load (local.get $at)) (v128.load (local.get $key))))
      (local.set $y
        (i32x4.add (v128.load offset=16 (local.get $at)) (v128.load offset=16 (local.get $key))))
      ;; Multiply $x by $y word by word, and accumulate the four 64-bit products.
      (local.set $low
        (i64x2.add (local.get $low) (i64x2.extmul_low_i32x4_u (local.get $x) (local.get $y))))
      (local.set $high
        (i64x2.add (local.get $high) (i64x2.extmul_high_i32x4_u (local.get $x) (local.get $y))))
      (local.set $at (i32.add (local.get $at) (i32.const 32)))
      (local.set $key (i32.add (local.get $key) (i32.const 32)))
      (br_if $next (i32.lt_u (local.get $key) (i32.const 4096))))
    (local.set $low (i64x2.add (local.get $low) (local.get $high)))
    (local.set $sum
      (i64.add (i64x2.extract_lane 0 (local.get $low)) (i64x2.extract_lane 1 (local.get $low))))
    ;; This constant is the hash of an all-zero block, whose checksum is 1 for every block number.
    (if (i64.eq (local.get $sum) (i64.const 0x73750ac83bb80d81)) (then (return (i32.const 1))))
    ;; Mix in the block number, so that data at the wrong location fails verification. Then reduce to 32 bits.
    (local.set $sum
      (i64.add
        (local.get $sum)
        (i64.mul (i64.extend_i32_u (local.get $block)) (i64.const 0x9e3779b97f4a7c15))))
    (local.set $sum
      (i64.mul
        (i64.xor (local.get $sum) (i64.shr_u (local.get $sum) (i64.const 32)))
        (i64.const 0xd6e8feb86659fd93)))
    (local.set $at (i32.wrap_i64 (i64.shr_u (local.get $sum) (i64.const 32))))
    ;; The values 0 and 1 are reserved, so replace them with 2.
    (select (i32.const 2) (local.get $at) (i32.lt_u (local.get $at) (i32.const 2)))))
