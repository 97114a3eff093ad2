package notify

import (
	"context"
	"hash/crc32"
	"slices"
	"sync"
	"time"
)

// A topic is something that a caller waits for, such as the end of one run. A notification holds only hashes of topics, and says no more
// than that their watchers should read again.

type watcher struct{ onChange func() }

type watchers struct {
	mu     sync.Mutex
	byHash map[uint32]map[*watcher]bool
}

func hashTopic(topic string) uint32 { return crc32.ChecksumIEEE([]byte(topic)) }

// Watch calls onChange whenever the topic may have changed, and whenever the result of IsPrompt may have, until stop is called. onChange
// must not block. Changes in other processes arrive only while the Notifier listens.
func (n *Notifier) Watch(topic string, onChange func()) (stop func()) {
	w := &watcher{onChange}
	hash := hashTopic(topic)
	all := &n.watchers
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byHash[hash] == nil {
		all.byHash[hash] = map[*watcher]bool{}
	}
	all.byHash[hash][w] = true
	return func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		delete(all.byHash[hash], w)
		if len(all.byHash[hash]) == 0 {
			delete(all.byHash, hash)
		}
	}
}

// NotifyWatchers asynchronously tells the watchers of the topic in every process that it has changed.
func (n *Notifier) NotifyWatchers(topic string) {
	hash := hashTopic(topic)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.enqueueLocked(func(m *notification) {
		if len(m.topics) < maxTopics && !slices.Contains(m.topics, hash) {
			m.topics = append(m.topics, hash)
		}
	})
}

// NotifySoleWatcher is like NotifyWatchers, for a topic that only one process watches. It sends nothing if that is this process.
func (n *Notifier) NotifySoleWatcher(topic string) {
	if !n.watchers.wake(hashTopic(topic)) {
		n.NotifyWatchers(topic)
	}
}

func (all *watchers) wake(hash uint32) (isWatched bool) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for w := range all.byHash[hash] {
		w.onChange()
	}
	return len(all.byHash[hash]) > 0
}

func (all *watchers) wakeAll() {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, ofTopic := range all.byHash {
		for w := range ofTopic {
			w.onChange()
		}
	}
}

// IsPrompt reports whether watchers learn of changes in other processes without delay, in which case they may poll less often.
func (n *Notifier) IsPrompt() bool { return n.IsListening() && !n.isInQuietPeriod.Load() }

// listenLinger lets calls that follow each other share one cursor.
const listenLinger = time.Second

// lingeringListener is the one subscription of all callers of KeepListening.
type lingeringListener struct {
	mu      sync.Mutex
	callers int
	leave   func()        // nil unless subscribed
	expiry  *time.Timer   // nil until the first release
	left    chan struct{} // closed once every subscription so far has ended; nil before the first
}

// KeepListening makes the Notifier listen until shortly after release is called. It does not while the Notifier may not send, because only
// a notification ends a cursor's wait.
func (n *Notifier) KeepListening() (release func()) {
	l := &n.lingering
	l.mu.Lock()
	defer l.mu.Unlock()
	l.callers++
	if l.leave == nil && n.maySend() {
		l.leave = n.subscribe(context.Background(), listenLinger, &subscriber{onNotify: func(float64, Commit) {}, isForWatchers: true})
	}
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.callers--
		if l.expiry == nil {
			l.expiry = time.AfterFunc(listenLinger, func() { l.leaveIf(func() bool { return l.callers == 0 }) })
		}
		l.expiry.Reset(listenLinger)
	}
}

// takeIdleSubscription returns the function that ends the subscription. That function does nothing while there are callers.
func (l *lingeringListener) takeIdleSubscription() (leave func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leave == nil || l.callers > 0 {
		return func() {}
	}
	leave = l.leave
	l.leave = nil
	return leave
}

func (l *lingeringListener) leaveIf(isOver func() bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.leave == nil || !isOver() {
		return
	}
	leave := l.leave
	earlier := l.left
	left := make(chan struct{})
	l.leave = nil
	l.left = left
	go func() {
		defer close(left)
		leave()
		if earlier != nil {
			<-earlier
		}
	}()
}

// close waits for at most listenLinger.
func (l *lingeringListener) close(ctx context.Context) error {
	l.leaveIf(func() bool { return true })
	l.mu.Lock()
	left := l.left
	l.mu.Unlock()
	if left == nil {
		return nil
	}
	select {
	case <-left:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
