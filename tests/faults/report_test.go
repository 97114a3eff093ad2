package faults_test

import (
	"fmt"
	"log"
	"os"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// faultRecord is the report line for one workload under one kind of fault.
type faultRecord struct {
	Fault       string `json:"fault"`
	Topology    string `json:"topology"`          // standalone, replica set of one, replica set of three, sharded cluster
	Version     string `json:"version,omitempty"` // of MongoDB; set on a sharded cluster
	Store       string `json:"store"`             // executions, relay, outbox
	Kind        string `json:"kind"`
	Duration    string `json:"duration"`
	Injected    int64  `json:"injected"`
	LostReplies int64  `json:"lost_replies"`
	Shared      bool   `json:"shared"` // another workload's record already counts these faults

	Acknowledged int64 `json:"acknowledged"` // operations that returned success
	Unknown      int64 `json:"unknown"`      // operations whose outcome was unknown at first
	Resolved     int64 `json:"resolved"`     // unknown outcomes that a retry or the final data resolved

	Lost      int64 `json:"lost"`      // acknowledged but not stored
	Doubled   int64 `json:"doubled"`   // applied more than once
	Reordered int64 `json:"reordered"` // stored or delivered out of commit order
	Wrong     int64 `json:"wrong"`     // misreported, e.g. applied although the call reported failure
}

func (r *faultRecord) String() string {
	return fmt.Sprintf("%s, %s, %s: %d faults injected; %d acknowledged, %d unknown, %d of them resolved; %d lost, %d applied twice, %d reordered, %d misreported",
		r.Fault, r.Topology, r.Store, r.Injected, r.Acknowledged, r.Unknown, r.Resolved, r.Lost, r.Doubled, r.Reordered, r.Wrong)
}

// reportAndCheck appends r to the report. It fails the test if r shows a violation, an unresolved outcome or
// no activity.
func reportAndCheck(t *testing.T, r *faultRecord) {
	t.Helper()
	r.Duration = faultDuration(t).String()
	t.Log(r)
	mongotest.Report(t, r)
	if r.Lost+r.Doubled+r.Reordered+r.Wrong > 0 {
		t.Errorf("%s", r)
	}
	if r.Unknown != r.Resolved {
		t.Errorf("%d of %d unknown outcomes were not resolved", r.Unknown-r.Resolved, r.Unknown)
	}
	if r.Acknowledged == 0 || r.Injected == 0 {
		t.Errorf("no fault was injected or no operation succeeded: %s", r)
	}
}

// TestMain runs a worker instead of the tests in a child process that a test has started.
func TestMain(m *testing.M) {
	if uri := os.Getenv(envFlowWorkerURI); uri != "" {
		if proxies := os.Getenv(envLimitsProxies); proxies != "" {
			log.Fatal("limits worker: ", runLimitsWorker(uri, proxies))
		}
		if os.Getenv(envRequestsWorker) != "" {
			log.Fatal("requests worker: ", runRequestsWorker(uri))
		}
		if code := os.Getenv(envDeployVersion); code != "" {
			log.Fatal("deploy worker: ", runDeployWorker(uri, code))
		}
		log.Fatal("flow worker: ", runFlowWorker(uri))
	}
	mongotest.Main(m)
}
