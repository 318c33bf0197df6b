-- Helper functions for the queue scripts. `core.lua` explains the terms and the fields of `m`.

-- The number of empty strings in the list. They mark the places of removed entries.
local function count_empty(m)
  return m.next - m.base - m.depth + m.spilled
end

-- The sequence numbers of spilled entries at or above `from`, in ascending order. Reads all field
-- names of the hash.
local function sorted_spilled(m, from)
  local seqs = {}
  if m.spilled == 0 then return seqs end
  for _, field in ipairs(call('HKEYS', KEYS[3])) do
    local seq = tonumber(field)
    if seq >= from then seqs[#seqs + 1] = seq end
  end
  table.sort(seqs)
  return seqs
end

-- Returns an iterator over the numbers that `sorted_spilled` returns. It looks up one number at a
-- time, and switches to `sorted_spilled` once the failed lookups have cost about as much as one
-- call of that function.
local function spilled(m, from)
  local misses_left, rest, at = m.spilled / 4, nil, 0
  return function()
    while from < m.base and misses_left > 0 do
      from = from + 1
      if call('HEXISTS', KEYS[3], from - 1) == 1 then return from - 1 end
      misses_left = misses_left - 1
    end
    if from >= m.base then return nil end
    rest, at = rest or sorted_spilled(m, from), at + 1
    return rest[at]
  end
end

-- Removes empty strings from the start of the list.
local function trim_start(m)
  if m.depth == m.spilled then
    if m.next > m.base then call('DEL', KEYS[2]) end
    m.base = m.next
  end
  -- Start with one element, because an entry may be large.
  local step = 1
  while count_empty(m) > 0 do
    local head, gone = call('LRANGE', KEYS[2], 0, step - 1), 0
    for _, entry in ipairs(head) do
      if entry ~= '' then break end
      gone = gone + 1
    end
    if gone > 0 then call('LTRIM', KEYS[2], gone, -1) end
    m.base = m.base + gone
    if gone < step then break end
    step = math.min(2 * step, 32)
  end
end

-- The lowest sequence number that is not acknowledged, or `m.next` if the queue is empty. Reads all
-- field names of the hash.
local function lowest_unacked(m)
  local lowest = m.base
  if m.spilled == 0 then return lowest end
  for _, field in ipairs(call('HKEYS', KEYS[3])) do
    local seq = tonumber(field)
    if seq < lowest then lowest = seq end
  end
  return lowest
end

-- A quick check whether a range of packet IDs is still needed. False means unknown, so the caller
-- must then use `lowest_unacked`. The check starts at the end of the range, which is normally
-- acknowledged last.
local function is_clearly_needed(m, start, count)
  local stop = start + count
  if stop > m.base then return true end
  for back = 1, math.min(count, m.spilled / 4) do
    if call('HEXISTS', KEYS[3], stop - back) == 1 then return true end
  end
  return false
end

-- Returns a function that tells whether a sequence number has a reserved packet id. If it is called
-- with ascending numbers, it scans the sorted ranges only once.
local function id_lookup(m)
  local at, start, stop, previous = 1, 0, 0, 0
  return function(seq)
    if seq < previous then at, stop = 1, 0 end
    previous = seq
    while seq >= stop and at <= #m.id_ranges do
      local first, _, count = unpack_at('<I6HH', m.id_ranges, at)
      at, start, stop = at + 10, first, first + count
    end
    return seq >= start and seq < stop
  end
end

-- Returns a string of 6-byte sequence numbers without those for which `matches` returns true.
local function without_seqs(list, matches)
  local kept, from = {}, 1
  for at = 1, #list, 6 do
    if matches((unpack_at('<I6', list, at))) then
      if at > from then kept[#kept + 1] = sub(list, from, at - 1) end
      from = at + 6
    end
  end
  if from == 1 then return list end
  return table.concat(kept) .. sub(list, from)
end

local function with_received_bit(entry)
  return string.char(string.byte(entry) + 1) .. sub(entry, 2)
end

-- The lowest bit of an entry's first byte is set when its PUBREC has arrived.
local function is_received(entry)
  return string.byte(entry) % 2 == 1
end
