package faults_test

import (
	"slices"
	"time"
)

// allWorkers is reported beside the kinds of work. Its recovery time ends when each worker has executed a step.
const allWorkers = "every worker"

// hostsRecord is the report line of TestAcrossHosts.
type hostsRecord struct {
	Hosts   int     `json:"hosts"`
	Server  string  `json:"server"` // the version of MongoDB
	Seconds float64 `json:"seconds"`
	Failed  bool    `json:"failed"`

	Operations int `json:"operations"` // of all kinds of work
	Orders     int `json:"orders"`
	Refunds    int `json:"refunds"`
	RolledBack int `json:"rolled_back"` // runs that an old primary had stored, in addition to Orders
	Violations int `json:"violations"`

	Work   []string           `json:"work"` // the names of the recovery times
	Faults []hostsFaultRecord `json:"faults"`
}

// hostsFaultRecord sums up one kind of fault. Its times are the longest, in seconds.
type hostsFaultRecord struct {
	Name             string             `json:"name"`
	Count            int                `json:"count"`
	Lasted           float64            `json:"lasted"`
	RepeatedSteps    int                `json:"repeated_steps"`
	RepeatedHandlers int                `json:"repeated_handlers"`
	Recovery         map[string]float64 `json:"recovery"`
}

func newHostsRecord() *hostsRecord {
	r := &hostsRecord{Hosts: 2*shopWorkers + 1, Work: slices.Concat(kindsOfWork, []string{allWorkers})}
	for _, fault := range hostsFaults {
		recovery := map[string]float64{}
		for _, work := range r.Work {
			recovery[work] = 0 // work without a slow operation gets no other value
		}
		r.Faults = append(r.Faults, hostsFaultRecord{Name: fault.name, Recovery: recovery})
	}
	return r
}

func (r *hostsRecord) fault(name string) *hostsFaultRecord {
	return &r.Faults[slices.IndexFunc(r.Faults, func(f hostsFaultRecord) bool { return f.Name == name })]
}

func (r *hostsRecord) countFaults() (n int) {
	for _, f := range r.Faults {
		n += f.Count
	}
	return n
}

// add counts one fault, with the calls that the bank has received from its beginning until the recovery.
func (f *hostsFaultRecord) add(lasted time.Duration, recovery map[string]time.Duration, calls []bankCall) {
	f.Count++
	f.Lasted = max(f.Lasted, lasted.Seconds())
	for work, d := range recovery {
		f.Recovery[work] = max(f.Recovery[work], d.Seconds())
	}
	for _, call := range calls {
		if call.isRepeat && call.isHandler {
			f.RepeatedHandlers++
		} else if call.isRepeat {
			f.RepeatedSteps++
		}
	}
}
