-- Summarizes a queue. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation. Returns the depth, and the time at which the oldest entry was
-- received (0 if the queue is empty). Returns 0 instead of this pair if there is no queue.
-- `entry.rs` describes the format of entries.
local m = load(false)
if not m then return 0 end
-- Redis may have evicted the list or the hash. Do not count the entries of a missing key.
local depth, oldest = 0, nil
if m.depth > m.spilled then
  oldest = call('LINDEX', KEYS[2], 0)
  if oldest then depth = m.depth - m.spilled end
end
if m.spilled > 0 then
  local entry = call('HGET', KEYS[3], lowest_unacked(m))
  if entry then depth, oldest = depth + m.spilled, entry end
end
if not oldest then return { 0, 0 } end
local received = unpack_at('<I6', oldest, 8)
return { depth, received }
