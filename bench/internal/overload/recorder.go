package overload

import (
	"math"
	"slices"
	"sync"
	"time"
)

// never is the time of an event that has not happened. It compares as later than any other time.
const never = time.Duration(math.MaxInt64)

// job is the history of one job. Times count from the start of the trial.
type job struct {
	scheduled  time.Duration // when its call should start
	called     time.Duration // when its call did start
	failed     time.Duration // when its call returned an error
	done       time.Duration // when its code first reached its end
	executions [MaxSteps]int32
}

// recorder is the Observer of a trial. A job's number is its index.
type recorder struct {
	start time.Time

	mu         sync.Mutex
	jobs       []job
	waiters    map[int]chan struct{} // closed when the job is done
	lostLeases int
	firstError error
}

func newRecorder() *recorder { return &recorder{start: time.Now(), waiters: map[int]chan struct{}{}} }

func (r *recorder) now() time.Duration { return time.Since(r.start) }

// addJob returns the number of a new job. It closes done, if not nil, when the job is done.
func (r *recorder) addJob(scheduled time.Duration, done chan struct{}) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := len(r.jobs)
	r.jobs = append(r.jobs, job{scheduled: scheduled, called: never, failed: never, done: never})
	if done != nil {
		r.waiters[n] = done
	}
	return n
}

func (r *recorder) recordCall(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.jobs[n].called = r.now()
}

func (r *recorder) recordError(n int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.jobs[n].failed = r.now()
	if r.firstError == nil {
		r.firstError = err
	}
}

func (r *recorder) RecordExecution(n, step int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.jobs[n].executions[step]++
}

func (r *recorder) RecordDone(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.jobs[n].done = min(r.jobs[n].done, r.now())
	if done, ok := r.waiters[n]; ok {
		close(done)
		delete(r.waiters, n)
	}
}

func (r *recorder) RecordLostLease() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lostLeases++
}

// check calls condition with the jobs so far. It does not copy them, because a copy would load the measured process.
func (r *recorder) check(condition func([]job) bool) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return condition(r.jobs)
}

func (r *recorder) snapshot() (jobs []job, lostLeases int, firstError error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.jobs), r.lostLeases, r.firstError
}
