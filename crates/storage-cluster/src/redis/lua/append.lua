-- Appends entries, skipping duplicates. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, limit, source (log incarnation I8 and partition I4), positions
-- (offset I8 and index I4 of each entry), the current time, entries. Returns the sequence number of
-- the first new entry, the number of entries skipped as duplicates, the depth, the number of
-- entries dropped because of the limit, and the number of expired entries that were removed.
-- Returns 0 if there is no queue. The slow path continues in `append_trim.lua`.
local m = load(false)
if not m then return 0 end
local limit, source, positions, count = tonumber(ARGV[3]), ARGV[4], ARGV[5], #ARGV - 6
local known
for at = 1, #m.last_sources, 24 do
  if sub(m.last_sources, at, at + 11) == source then known = at break end
end
local skipped = 0
if known then
  local offset, index = unpack_at('<I8I4', m.last_sources, known + 12)
  while skipped < count do
    local o, i = unpack_at('<I8I4', positions, skipped * 12 + 1)
    if o > offset or (o == offset and i > index) then break end
    skipped = skipped + 1
  end
end
local first = m.next
if skipped == count then return { first, skipped, m.depth, 0, 0 } end

local last = source .. sub(positions, count * 12 - 11)
if known then
  m.last_sources = sub(m.last_sources, 1, known - 1) .. last .. sub(m.last_sources, known + 24)
else
  m.last_sources = m.last_sources .. last
end
m.next, m.depth = m.next + count - skipped, m.depth + count - skipped
if m.depth <= limit and #m.early_pubrecs == 0 and count < 1000 then
  only_saves = true
  local stored = call('RPUSH', KEYS[2], unpack(ARGV, 7 + skipped))
  -- If Redis has evicted the list, it now contains only the new entries. Remove the lost entries
  -- from `m`, or their sequence numbers would refer to the new ones.
  if stored < m.next - m.base then m.base, m.depth = m.next - stored, m.spilled + stored end
  save(m)
  return { first, skipped, m.depth, 0, 0 }
end
