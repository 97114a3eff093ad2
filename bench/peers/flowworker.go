package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// A flow worker is a copy of this program that executes workflows. It answers each line of its input with its CPU time,
// and stops when its input is closed.
const envFlowWorker = "MONGOSTORE_PEERS_FLOW_WORKER" // the name of the peer

// envNotifyInterval passes dbosPolls.notify to a flow worker.
const envNotifyInterval = "MONGOSTORE_PEERS_NOTIFY_INTERVAL"

// runFlowWorker is the main function of a flow worker.
func runFlowWorker(ctx context.Context, name, uri string) error {
	answer := func() error {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			cpu, err := ownCPU()
			if err != nil {
				return err
			}
			fmt.Println(int64(cpu))
		}
		return nil
	}
	if name == dbosName {
		notifyInterval, err := time.ParseDuration(os.Getenv(envNotifyInterval))
		if err != nil {
			return fmt.Errorf("%s: %w", envNotifyInterval, err)
		}
		return withRunningDBOS(ctx, uri, notifyInterval, func(jobs.LocalWorkflows) error { return answer() })
	}
	return withFlowAt(ctx, name, uri, jobs.FlowSettings{}, options.Client(), launchAnd(ctx, func(jobs.Flow) error { return answer() }))
}

// withFlowWorker calls use while a flow worker executes the peer's workflows. m counts its CPU time.
func withFlowWorker(ctx context.Context, name, uri string, m *meter, use func() error, env ...string) error {
	cmd, in, out, err := startSelf(ctx, append(env, envFlowWorker+"="+name, envChildURI+"="+uri)...)
	if err != nil {
		return err
	}
	readCPU := func() (cpu time.Duration, err error) {
		if _, err = fmt.Fprintln(in); err == nil {
			_, err = fmt.Fscanln(out, &cpu)
		}
		return cpu, err
	}
	if _, err = readCPU(); err == nil { // the first answer shows that the worker is ready
		m.workerCPU = readCPU
		err = use()
	}
	return errors.Join(err, in.Close(), cmd.Wait())
}
