package flow

import (
	"container/list"
	"maps"
	"sync"

	"github.com/execstore/mongostore/internal/runformat"
)

// history holds checkpoints of one generation that are known to be durable. During an activation it also holds those
// in the pipeline, so it may be cached only after the activation's commit. It is safe for concurrent use.
type history struct {
	id generationID

	mu              sync.RWMutex
	byName          map[string]*checkpoint
	consumedSignals map[int64]bool
	begunItems      map[string]int // the highest checkpoint.begunItems, by mapName
	lastSeq         int            // the highest Seq; read it only before the history is shared
	bytes           int
}

// checkpointOverheadBytes is the memory of a checkpoint and its map entries, apart from texts and data.
const checkpointOverheadBytes = 256

func (h *history) add(cp *checkpoint) (isNew bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.byName[cp.name] != nil {
		return false
	}
	h.byName, h.lastSeq = withKey(h.byName, cp.name, cp), max(h.lastSeq, cp.seq)
	h.bytes += checkpointOverheadBytes + len(cp.name) + len(cp.mapName) + len(cp.message) + cp.data.Size()
	if cp.signal != 0 {
		h.consumedSignals = withKey(h.consumedSignals, cp.signal, true)
	}
	if cp.begunItems > h.begunItems[cp.mapName] {
		h.begunItems = withKey(h.begunItems, cp.mapName, cp.begunItems)
	}
	return true
}

func (h *history) begunItemsOf(mapName string) int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.begunItems[mapName]
}

func (h *history) get(name string) *checkpoint {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.byName[name]
}

func (h *history) count() int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return len(h.byName)
}

func (h *history) size() int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.bytes
}

func (h *history) hasConsumed(signal int64) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.consumedSignals[signal]
}

func (h *history) hasConsumedAny() bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return len(h.consumedSignals) > 0
}

// all returns the checkpoints by name, in a map of the caller's own.
func (h *history) all() map[string]*checkpoint {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return maps.Clone(h.byName)
}

// clone returns a copy for a dry run, which needs only the checkpoints.
func (h *history) clone() *history {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return &history{id: h.id, byName: maps.Clone(h.byName), begunItems: maps.Clone(h.begunItems)}
}

// historySummary describes the checkpoints that need not be read again: those up to lastSeq, apart from gaps.
type historySummary struct {
	lastSeq int
	gaps    map[int]bool // the values of seq that are reserved for the results of unfinished children
	count   int64
	sumOfAt int64 // checksum of their times in Unix milliseconds; detects replaced checkpoints, as after a restore
}

func (h *history) summary() historySummary {
	h.mu.RLock()
	defer h.mu.RUnlock()
	s := historySummary{lastSeq: h.lastSeq, gaps: map[int]bool{}}
	for _, cp := range h.byName {
		if id, ok := cp.startedChild(); ok && h.byName[runformat.ChildCall(id, 0)] == nil {
			s.gaps[cp.seq+1] = true
		}
	}
	for _, cp := range h.byName {
		if !s.gaps[cp.seq] {
			s.count, s.sumOfAt = s.count+1, s.sumOfAt+cp.at.UnixMilli()
		}
	}
	return s
}

// Smaller histories are not cached, because a full read is cheap and can be batched with the reads of other runs.
const minCachedHistoryBytes = 16 << 10

// historyCache keeps the histories of an engine's most recently executed runs, up to maxBytes. It only saves
// transfers: readHistory checks each against the server. It is safe for concurrent use.
type historyCache struct {
	maxBytes int

	mu    sync.Mutex
	byRun map[string]*list.Element
	order list.List // of cachedHistory, the oldest first
	bytes int
}

type cachedHistory struct {
	*history
	bytes int
}

// Size returns the bytes that the cached histories use.
func (c *historyCache) Size() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// take removes the history of a generation from the cache and returns it, or nil. Thus no two activations share a history.
func (c *historyCache) take(g generationID) *history {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h := c.remove(g.run); h != nil && h.id == g {
		return h
	}
	return nil
}

func (c *historyCache) put(h *history) {
	size := h.size()
	if size < minCachedHistoryBytes || size > c.maxBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.remove(h.id.run)
	for c.bytes+size > c.maxBytes {
		c.remove(c.order.Front().Value.(cachedHistory).id.run)
	}
	c.byRun, c.bytes = withKey(c.byRun, h.id.run, c.order.PushBack(cachedHistory{h, size})), c.bytes+size
}

func (c *historyCache) remove(run string) *history {
	element := c.byRun[run]
	if element == nil {
		return nil
	}
	cached := c.order.Remove(element).(cachedHistory)
	delete(c.byRun, run)
	c.bytes -= cached.bytes
	return cached.history
}
