-- Moves all unacknowledged entries from the list to the hash of spilled entries (see `core.lua`).
local function spill(m)
  for at, entry in ipairs(call('LRANGE', KEYS[2], 0, -1)) do
    if entry ~= '' then call('HSET', KEYS[3], m.base + at - 1, entry) end
  end
  call('DEL', KEYS[2])
  m.base, m.spilled = m.next, m.depth
end
