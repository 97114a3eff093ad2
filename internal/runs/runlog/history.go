package runlog

import (
	"container/list"
	"maps"
	"slices"
	"sync"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// History holds the checkpoints of one generation that are known to be durable. During an activation, it also holds the checkpoints that
// are still queued for writing. Cache a History only after the activation's commit. Otherwise the cache could hold queued checkpoints that
// were never stored. A History is safe for concurrent use.
type History struct {
	ID GenerationID

	mu              sync.RWMutex
	byName          map[string]*Checkpoint
	consumedSignals map[int64]bool
	begunItems      map[string]int // the highest Checkpoint.BegunItems, by MapName
	LastSeq         int            // the highest Seq; other packages may read it only before goroutines share the history
	bytes           int
	actionRecords   []*Checkpoint
	keptSteps       map[string]bool
}

// NewHistory returns a history with the given checkpoints.
func NewHistory(g GenerationID, checkpoints []*Checkpoint) *History {
	h := &History{ID: g}
	for _, cp := range checkpoints {
		h.Add(cp)
	}
	return h
}

// checkpointOverheadBytes estimates the memory that a checkpoint and its map entries use, apart from its strings and payloads.
const checkpointOverheadBytes = 256

// Add adds cp, unless h already has a checkpoint with that name.
func (h *History) Add(cp *Checkpoint) (isNew bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.byName[cp.Name] != nil {
		return false
	}
	h.byName = withKey(h.byName, cp.Name, cp)
	h.LastSeq = max(h.LastSeq, cp.Seq)
	h.bytes += checkpointOverheadBytes + len(cp.Name) + len(cp.MapName) + len(cp.Message) + cp.Data.Size() + cp.Read.Size()
	if cp.Signal != 0 {
		h.consumedSignals = withKey(h.consumedSignals, cp.Signal, true)
	}
	if cp.BegunItems > h.begunItems[cp.MapName] {
		h.begunItems = withKey(h.begunItems, cp.MapName, cp.BegunItems)
	}
	if cp.Kind == KindAction {
		h.actionRecords = append(h.actionRecords, cp)
	}
	for _, step := range cp.KeptSteps {
		h.keptSteps = withKey(h.keptSteps, step, true)
	}
	return true
}

// BegunItemsOf returns the highest Checkpoint.BegunItems among the checkpoints of a Map.
func (h *History) BegunItemsOf(mapName string) int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.begunItems[mapName]
}

// Get returns the named checkpoint, or nil.
func (h *History) Get(name string) *Checkpoint {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.byName[name]
}

// Count returns the number of checkpoints.
func (h *History) Count() int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return len(h.byName)
}

func (h *History) size() int {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.bytes
}

// HasConsumed reports whether a wait has consumed the signal with the given sequence number.
func (h *History) HasConsumed(signal int64) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return h.consumedSignals[signal]
}

// HasConsumedAnyUpTo reports whether a wait has consumed a signal whose sequence number is at most last.
func (h *History) HasConsumedAnyUpTo(last int64) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	for number := range h.consumedSignals {
		if number <= last {
			return true
		}
	}
	return false
}

// All returns the checkpoints by name, in a new map that the caller may modify.
func (h *History) All() map[string]*Checkpoint {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return maps.Clone(h.byName)
}

// Clone returns a copy for a dry run, which replays a workflow without executing steps. The copy omits the consumed signals, LastSeq and
// the size, which a dry run does not need.
func (h *History) Clone() *History {
	h.mu.RLock()
	defer h.mu.RUnlock()
	return &History{
		ID: h.ID, byName: maps.Clone(h.byName), begunItems: maps.Clone(h.begunItems),
		actionRecords: slices.Clone(h.actionRecords), keptSteps: maps.Clone(h.keptSteps), consumedSignals: maps.Clone(h.consumedSignals),
	}
}

// historySummary describes the checkpoints of a cached History, so that the server need only return the others. It covers each checkpoint
// whose seq is at most lastSeq and is not in gaps. count and sumOfAt include only the covered checkpoints.
type historySummary struct {
	lastSeq int
	gaps    map[int]bool // the values of seq that are reserved for the results of unfinished children
	count   int64
	sumOfAt int64 // the sum of Checkpoint.At in Unix milliseconds; detects checkpoints that were replaced, as by restoring a backup
}

func (h *History) summary() historySummary {
	h.mu.RLock()
	defer h.mu.RUnlock()
	s := historySummary{lastSeq: h.LastSeq, gaps: map[int]bool{}}
	for _, cp := range h.byName {
		if id, ok := cp.StartedChild(); ok && h.byName[runformat.ChildCall(id, 0)] == nil {
			s.gaps[cp.Seq+1] = true
		}
	}
	for _, cp := range h.byName {
		if !s.gaps[cp.Seq] {
			s.count++
			s.sumOfAt += cp.At.UnixMilli()
		}
	}
	return s
}

// minCachedHistoryBytes is the size below which a history is not cached. Reading a small history in full is cheap, and that read can be
// batched with the reads of other runs.
const minCachedHistoryBytes = 16 << 10

// HistoryCache keeps the histories of an engine's most recently executed runs, up to MaxBytes. A stale entry is harmless, because
// ReadHistory checks each cached history against the server. It is safe for concurrent use.
type HistoryCache struct {
	MaxBytes int

	mu    sync.Mutex
	byRun map[string]*list.Element
	order list.List // of cachedHistory, the oldest first
	bytes int
}

type cachedHistory struct {
	*History
	bytes int
}

// Size returns the bytes that the cached histories use.
func (c *HistoryCache) Size() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// Take removes the history of a generation from the cache and returns it, or nil. The removal ensures that no two activations share a
// history.
func (c *HistoryCache) Take(g GenerationID) *History {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h := c.remove(g.Run); h != nil && h.ID == g {
		return h
	}
	return nil
}

// Put adds h, unless it is too small or too large, and evicts the oldest histories to make space.
func (c *HistoryCache) Put(h *History) {
	size := h.size()
	if size < minCachedHistoryBytes || size > c.MaxBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.remove(h.ID.Run)
	for c.bytes+size > c.MaxBytes {
		c.remove(c.order.Front().Value.(cachedHistory).ID.Run)
	}
	c.byRun = withKey(c.byRun, h.ID.Run, c.order.PushBack(cachedHistory{h, size}))
	c.bytes += size
}

func (c *HistoryCache) remove(run string) *History {
	element := c.byRun[run]
	if element == nil {
		return nil
	}
	cached := c.order.Remove(element).(cachedHistory)
	delete(c.byRun, run)
	c.bytes -= cached.bytes
	return cached.History
}

// withKey sets m[key] to value and returns m. It allocates the map if m is nil.
func withKey[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	if m == nil {
		return map[K]V{key: value}
	}
	m[key] = value
	return m
}
