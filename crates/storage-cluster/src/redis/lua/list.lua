-- The number of empty strings in the list.
local function count_empty(m)
  return m.next - m.base - m.depth + m.parked
end

-- The sequence numbers of parked entries, in ascending order.
local function parked(m)
  if m.parked == 0 then return {} end
  local seqs = {}
  for at, field in ipairs(call('HKEYS', KEYS[3])) do seqs[at] = tonumber(field) end
  table.sort(seqs)
  return seqs
end

-- Removes empty strings from the start of the list.
local function trim_start(m)
  if m.depth == m.parked then
    if m.next > m.base then call('DEL', KEYS[2]) end
    m.base = m.next
  end
  while count_empty(m) > 0 do
    local head, gone = call('LRANGE', KEYS[2], 0, 31), 0
    for _, entry in ipairs(head) do
      if entry ~= '' then break end
      gone = gone + 1
    end
    if gone > 0 then call('LTRIM', KEYS[2], gone, -1) end
    m.base = m.base + gone
    if gone < 32 then break end
  end
end

-- The lowest sequence number that is not acknowledged, or `m.next` if the queue is empty.
local function lowest_unacked(m)
  return parked(m)[1] or m.base
end

-- Returns the position of `seq` in a string of 6-byte sequence numbers, or nil.
local function find(list, seq)
  for at = 1, #list, 6 do
    if unpack_at('<I6', list, at) == seq then return at end
  end
  return nil
end

local function without(list, at, size)
  return sub(list, 1, at - 1) .. sub(list, at + size)
end

local function with_received_bit(entry)
  return string.char(string.byte(entry) + 1) .. sub(entry, 2)
end

-- The lowest bit of an entry's first byte is set when its PUBREC has arrived.
local function is_received(entry)
  return string.byte(entry) % 2 == 1
end
