package cron_test

import (
	"fmt"
	"log"
	"time"
	_ "time/tzdata" // for machines without a time zone database

	"github.com/execstore/mongostore/flow/cron"
)

func ExampleParse() {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		log.Fatal(err)
	}
	next, err := cron.Parse("30 2 * * *", berlin) // pass next to Workflow.Schedule
	if err != nil {
		log.Fatal(err)
	}

	at := time.Date(2024, time.March, 30, 0, 0, 0, 0, berlin)
	for range 3 { // on March 31, the clock jumps from 02:00 to 03:00
		at = next(at)
		fmt.Println(at.Format("Jan 2 15:04 MST"))
	}
	// Output:
	// Mar 30 02:30 CET
	// Mar 31 03:00 CEST
	// Apr 1 02:30 CEST
}
