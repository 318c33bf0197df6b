-- The slow path of an acknowledgement: with gaps, or out of order.
local head, has_gaps = 0, count_empty(m) > 0
local base, stop = m.base, m.next
for at = 1, #seqs, 6 do
  local seq = unpack_at('<I6', seqs, at)
  local index = seq - base
  if index < 0 then
    if m.parked > 0 and call('HDEL', KEYS[3], seq) == 1 then
      m.parked, m.depth = m.parked - 1, m.depth - 1
    else
      local known = find(m.trimmed, seq)
      if known then m.trimmed = without(m.trimmed, known, 6) end
    end
  elseif seq < stop then
    if index == head and not has_gaps then
      head, m.depth = head + 1, m.depth - 1
    elseif index >= head and call('LINDEX', KEYS[2], index) ~= '' then
      call('LSET', KEYS[2], index, '')
      m.depth = m.depth - 1
    else
      local known = find(m.trimmed, seq)
      if known then m.trimmed = without(m.trimmed, known, 6) end
    end
  end
end
if head > 0 then
  call('LTRIM', KEYS[2], head, -1)
  m.base = base + head
end
trim_start(m)

-- A few entries that are never acknowledged must not keep many empty strings in the list.
if count_empty(m) > 256 + 16 * (m.depth - m.parked) then park(m) end

if #m.id_ranges > 0 then
  local lowest = lowest_unacked(m)
  while #m.id_ranges > 0 do
    local start, _, count = unpack_at('<I6HH', m.id_ranges)
    if start + count > lowest then break end
    m.id_ranges = sub(m.id_ranges, 11)
  end
end
save(m)
return m.depth
