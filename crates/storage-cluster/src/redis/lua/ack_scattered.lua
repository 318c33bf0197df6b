-- The slow path of `ack.lua`, whose local variables it uses. It handles acknowledgements that are
-- out of order or have gaps, and queues that have empty strings, spilled entries or trimmed
-- entries.
-- `core.lua` explains the terms and the fields of `m`.

-- If Redis has evicted the list, remove its entries from `m`. LSET would fail for them.
if #seqs > 0 and m.next > m.base and not call('LINDEX', KEYS[2], 0) then
  m.base, m.depth = m.next, m.spilled
end
local head, has_gaps = 0, count_empty(m) > 0
-- `missing` collects the acknowledged numbers that have no entry: they may have been trimmed.
local base, stop, missing = m.base, m.next, {}
for at = 1, #seqs, 6 do
  local seq = unpack_at('<I6', seqs, at)
  local index = seq - base
  if index < 0 then
    if m.spilled > 0 and call('HDEL', KEYS[3], seq) == 1 then
      m.spilled, m.depth = m.spilled - 1, m.depth - 1
    else
      missing[seq] = true
    end
  elseif seq < stop then
    if index == head and not has_gaps then
      head, m.depth = head + 1, m.depth - 1
    elseif index >= head and call('LINDEX', KEYS[2], index) ~= '' then
      call('LSET', KEYS[2], index, '')
      m.depth = m.depth - 1
    else
      missing[seq] = true
    end
  end
end
if next(missing) then
  m.trimmed = without_seqs(m.trimmed, function(seq) return missing[seq] end)
end
if head > 0 then
  call('LTRIM', KEYS[2], head, -1)
  m.base = base + head
end
trim_start(m)

-- A few entries that are never acknowledged must not keep many empty strings in the list.
if count_empty(m) > 256 + 16 * (m.depth - m.spilled) then spill(m) end

-- Discard the ranges of packet IDs (10 bytes each) below the oldest unacknowledged entry.
local at, lowest = 1, nil
while at <= #m.id_ranges do
  local start, _, count = unpack_at('<I6HH', m.id_ranges, at)
  if not lowest and is_clearly_needed(m, start, count) then break end
  lowest = lowest or lowest_unacked(m)
  if start + count > lowest then break end
  at = at + 10
end
m.id_ranges = sub(m.id_ranges, at)
save(m)
return m.depth
