-- Reads a page of entries for a backup, and changes nothing. `core.lua` explains the terms and the
-- fields of `m`.
-- ARGV: identity, incarnation, the sequence number after which to read, approximate maximum size in
-- bytes. Returns `m.next`, the sequence number below which entries may have been sent, the reserved
-- packet ids, and then the sequence number and content of each entry. Returns 0 if there is no
-- queue.
local m = load(false)
if not m then return 0 end
local after, space = tonumber(ARGV[3]), tonumber(ARGV[4])
local reply = { m.next, m.final_term == ZERO and m.next or m.sent_below, m.id_ranges }
-- Returns whether the page is full.
local function add(seq, entry)
  reply[#reply + 1] = seq
  reply[#reply + 1] = entry
  space = space - #entry
  return space <= 0
end
for seq in spilled(m, after + 1) do
  if add(seq, call('HGET', KEYS[3], seq)) then return reply end
end
for at = math.max(after + 1 - m.base, 0), m.next - m.base - 1, 16 do
  local entries = call('LRANGE', KEYS[2], at, at + 15)
  if #entries == 0 then error('SLUICE messages of a queue are missing') end
  for index, entry in ipairs(entries) do
    if entry ~= '' and add(m.base + at + index - 1, entry) then return reply end
  end
end
return reply
