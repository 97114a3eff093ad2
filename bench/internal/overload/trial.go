package overload

import (
	"cmp"
	"context"
	"errors"
	"time"
)

// The offered loads, as multiples of the peak.
const (
	overloadFactor = 2
	lightFactor    = 0.1
)

// RecoveryWindows is the longest recovery that a trial can measure, in units of Plan.Window.
const RecoveryWindows = 7

// Plan holds the sizes of a trial's phases.
type Plan struct {
	Callers    []int         // the peak is the best throughput among these numbers of closed-loop callers
	Ramp, Peak time.Duration // for each number of callers: the unmeasured and the measured time
	Normal     time.Duration // light load before the overload
	Overload   time.Duration
	MaxBacklog time.Duration // how long after the overload the trial waits for the backlog's end
	Window     time.Duration // latency is evaluated per window of scheduled times
	Grace      time.Duration // how long the last jobs of a phase may take
}

// IdealSeconds returns the time that the jobs of the overload would take at the peak. A trial usually takes longer, because of the
// light load that follows, and because a job from a backlog costs more than one that a commit hands over.
func (p Plan) IdealSeconds() float64 { return overloadFactor * p.Overload.Seconds() }

// TotalSeconds returns the time from the overload's start until its backlog ended, or the trial stopped waiting for that.
func (p Plan) TotalSeconds(f *Figures) float64 {
	if f.Backlog == nil {
		return (p.Overload + p.MaxBacklog).Seconds()
	}
	return p.Overload.Seconds() + *f.Backlog
}

// Figures are the results of a trial. The counts cover all its phases.
type Figures struct {
	Peak       float64 `json:"peak"`       // jobs/s
	Offered    float64 `json:"offered"`    // calls/s during the overload
	Throughput float64 `json:"throughput"` // jobs/s during the overload
	NormalP90  float64 `json:"normal_p90_ms"`

	Backlog  *float64 `json:"backlog_seconds"`  // from the overload's end; nil if the backlog did not end
	Recovery *float64 `json:"recovery_seconds"` // from the backlog's end; nil if latency did not return to normal

	Jobs       int    `json:"jobs"`
	Errors     int    `json:"errors"`
	LostLeases int    `json:"lost_leases"`
	Repeats    int    `json:"repeats"`
	NotDone    int    `json:"not_done"`   // excludes jobs whose call returned an error
	Unfinished int    `json:"unfinished"` // by the database
	FirstError string `json:"-"`
}

// Run opens a service and takes it through the plan.
func Run(ctx context.Context, plan Plan, open func(Observer) (Service, error)) (Figures, error) {
	t := &trial{Plan: plan, generator: generator{recorder: newRecorder()}}
	var err error
	if t.service, err = open(t.recorder); err != nil {
		return Figures{}, err
	}
	runCtx, stop := context.WithCancel(ctx)
	stopped := make(chan error, 1)
	go func() { stopped <- t.service.Run(runCtx); stop() }()
	figures, err := t.measure(runCtx)
	stop()
	t.calls.Wait()
	if err := cmp.Or(<-stopped, ctx.Err(), err); err != nil {
		return Figures{}, err
	}
	countCtx, cancel := context.WithTimeout(ctx, time.Minute) // the server may still be busy with abandoned calls
	defer cancel()
	unfinished, err := t.service.CountUnfinished(countCtx)
	figures.Unfinished = int(unfinished)
	return figures, err
}

type trial struct {
	Plan
	generator
}

// measure takes its figures while the service still runs, so that they omit the errors that stopping it causes.
func (t *trial) measure(ctx context.Context) (Figures, error) {
	peak := t.measurePeak(ctx)
	if peak == 0 {
		return Figures{}, t.explain("no job was done")
	}
	normalP90 := t.measureNormalLatency(ctx, lightFactor*peak)
	if normalP90 == never {
		return Figures{}, t.explain("jobs fail or stall even at a tenth of the peak")
	}
	overload := t.startPeriod(t.Overload)
	t.runOpenLoop(ctx, overloadFactor*peak, overload)
	loadEnd := t.runUntilRecovered(ctx, lightFactor*peak, overload, normalP90)
	t.awaitJobs(ctx, t.Grace)

	jobs, lostLeases, firstError := t.snapshot()
	f := Figures{
		Peak: peak, Offered: callRateIn(jobs, overload), Throughput: throughputIn(jobs, overload), NormalP90: normalP90.Seconds() * 1e3,
		Jobs: len(jobs), Errors: countJobs(jobs, hasFailed), LostLeases: lostLeases, Repeats: countRepeats(jobs), NotDone: countJobs(jobs, isOutstanding),
	}
	if firstError != nil {
		f.FirstError = firstError.Error()
	}
	if end := findBacklogEnd(jobs, overload); end <= overload.end+t.MaxBacklog {
		f.Backlog = toSeconds(end - overload.end)
		f.Recovery = toSeconds(findRecovery(jobs, t.limitRecovery(end, loadEnd), t.Window, normalP90))
	}
	return f, nil
}

// measurePeak tries several numbers of callers, because batching makes throughput depend on concurrency.
func (t *trial) measurePeak(ctx context.Context) (peak float64) {
	for _, callers := range t.Callers {
		measured := t.startPeriod(t.Ramp + t.Peak)
		t.runClosedLoop(ctx, callers, measured.end)
		t.awaitJobs(ctx, t.Grace)
		jobs, _, _ := t.snapshot()
		measured.start += t.Ramp
		peak = max(peak, throughputIn(jobs, measured))
		if peak == 0 { // a smoke run's period can be shorter than one job
			peak = throughputIn(jobs, period{0, t.now()})
		}
	}
	return peak
}

func (t *trial) measureNormalLatency(ctx context.Context, rate float64) time.Duration {
	normal := t.startPeriod(t.Normal)
	t.runOpenLoop(ctx, rate, normal)
	t.awaitJobs(ctx, t.Grace)
	jobs, _, _ := t.snapshot()
	return latencyP90(scheduledIn(jobs, normal))
}

// runUntilRecovered offers a light load until latency is back to normal or a limit has passed, and returns the
// load's end.
func (t *trial) runUntilRecovered(ctx context.Context, rate float64, overload period, normalP90 time.Duration) (loadEnd time.Duration) {
	isOver := func(jobs []job) bool {
		backlogEnd := findBacklogEnd(jobs, overload)
		if backlogEnd > overload.end+t.MaxBacklog {
			return loadEnd >= overload.end+t.MaxBacklog
		}
		observed := t.limitRecovery(backlogEnd, loadEnd)
		return observed.end < loadEnd || findRecovery(jobs, observed, t.Window, normalP90) != never
	}
	for loadEnd = overload.end; ctx.Err() == nil && !t.check(isOver); loadEnd += t.Window {
		t.runOpenLoop(ctx, rate, period{loadEnd, loadEnd + t.Window})
	}
	return loadEnd
}

// limitRecovery returns the period in which a recovery counts.
func (t *trial) limitRecovery(backlogEnd, loadEnd time.Duration) period {
	return period{backlogEnd, min(loadEnd, backlogEnd+(RecoveryWindows+normalWindows)*t.Window)}
}

func (t *trial) startPeriod(length time.Duration) period {
	start := t.now()
	return period{start, start + length}
}

func (t *trial) explain(problem string) error {
	_, _, firstError := t.snapshot()
	return errors.Join(errors.New(problem), firstError)
}

func toSeconds(d time.Duration) *float64 {
	if d == never {
		return nil
	}
	seconds := d.Round(100 * time.Millisecond).Seconds()
	return &seconds
}
