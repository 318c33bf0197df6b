-- Removes acknowledged entries. `core.lua` explains the terms and the fields of `m`.
-- ARGV: identity, incarnation, epoch, sent below, final term, sequence numbers (I6, ascending). The
-- final term is the master's term if the connection has ended, zero if it is still open, and empty
-- to keep the stored value. Returns the depth, or -1 if there is no queue or the caller is fenced.
-- The slow path continues in `ack_scattered.lua`.
local m = load(false)
if not m or fenced(m, ARGV[3]) then return -1 end
local seqs, below = ARGV[6], tonumber(ARGV[4])
if below > m.sent_below then m.sent_below = below end
if ARGV[5] ~= '' then m.final_term = ARGV[5] end
-- The common case: the oldest entries are acknowledged, without gaps.
local count = #seqs / 6
if m.spilled == 0 and m.depth == m.next - m.base and count <= m.depth and #m.trimmed == 0 and
  (count == 0 or (unpack_at('<I6', seqs) == m.base and
    unpack_at('<I6', seqs, #seqs - 5) == m.base + count - 1)) then
  only_saves = true
  if count > 0 then
    call('LTRIM', KEYS[2], count, -1)
    m.base, m.depth = m.base + count, m.depth - count
  end
  -- Discard the ranges of packet IDs (10 bytes each) whose entries are all gone.
  local at = 1
  while at <= #m.id_ranges do
    local start, _, length = unpack_at('<I6HH', m.id_ranges, at)
    if start + length > m.base then break end
    at = at + 10
  end
  m.id_ranges = sub(m.id_ranges, at)
  save(m)
  return m.depth
end
