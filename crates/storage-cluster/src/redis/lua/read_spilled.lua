-- The slow path of `read.lua`, whose local variables it uses. It runs if the queue has trimmed or
-- spilled entries (see `core.lua`). This connection has sent nothing above `after`, so trimmed
-- entries above it will never be acknowledged, and count as dropped.
local kept = without_seqs(m.trimmed, function(seq) return seq > after end)
if #kept < #m.trimmed then
  reply[3], m.trimmed = (#m.trimmed - #kept) / 6, kept
  save(m)
end
for seq in spilled(m, after + 1) do
  local entry = call('HGET', KEYS[3], seq)
  if full(entry) then return reply end
  n, reply[4] = n + 1, reply[4] + 1
  reply[#reply + 1] = seq
  reply[#reply + 1] = entry
end
return read_list()
