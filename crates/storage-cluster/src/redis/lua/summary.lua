-- Summarizes a queue. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation. Returns the depth, and the time at which the oldest entry was
-- received (0 if the queue is empty). Returns 0 instead of this pair if there is no queue.
-- `entry.rs` describes the format of entries.
local m = load(false)
if not m then return 0 end
if m.depth == 0 then return { 0, 0 } end
local oldest
if m.parked > 0 then
  oldest = call('HGET', KEYS[3], lowest_unacked(m))
else
  oldest = call('LINDEX', KEYS[2], 0)
end
local received = unpack_at('<I6', oldest, 8)
return { m.depth, received }
